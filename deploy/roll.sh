#!/bin/sh
# roll.sh [NAMESPACE]
# Replaces the pods of kubernetes.yaml that still run an old version of the StatefulSet, without losing the majority.
# Each pod is evicted, not deleted, so Kubernetes refuses while another pod is down. It is safe to run this again.
set -eu
namespace=${1:-$(kubectl config view --minify --output 'jsonpath={..namespace}')}
namespace=${namespace:-default}
pause=${ROLL_PAUSE:-5}
max_rounds=${ROLL_ROUNDS:-720} # an hour for each pod: a large dict takes minutes to open

get() {
    kubectl get --namespace "$namespace" "$@"
}

evict() {
    printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" --filename - 2>&1
}

rounds=0
last=
waiting="the pods are not all ready"
while :; do
    state=$(get statefulset replidict --output \
        'jsonpath={.metadata.generation},{.status.observedGeneration},{.spec.replicas},{.status.readyReplicas},{.status.updatedReplicas},{.status.updateRevision}')
    IFS=, read -r generation observed replicas ready updated revision <<END
$state
END
    if [ "$generation" = "$observed" ]; then # otherwise Kubernetes has not looked at the latest change yet
        old=$(get pods --selector "app=replidict,controller-revision-hash,controller-revision-hash!=$revision" \
            --output 'jsonpath={.items[*].metadata.name}')
        if [ -z "$old" ] && [ "$ready" = "$replicas" ] && [ "$updated" = "$replicas" ]; then
            echo "all $replicas pods are up to date and ready"
            exit 0
        fi
        if [ "$old" != "$last" ]; then
            echo "still to be replaced: ${old:-none}"
            last=$old rounds=0 waiting="the pods are not all ready"
        fi
        for pod in $old; do # try each of them, because the one that may go can be any
            if answer=$(evict "$pod"); then
                break
            fi
            case $answer in
            *"disruption budget"* | *TooManyRequests* | *NotFound*) waiting=$answer ;;
            *) echo "$0: $pod can't be evicted: $answer" >&2 && exit 1 ;;
            esac
        done
    fi
    rounds=$((rounds + 1))
    if [ "$rounds" -ge "$max_rounds" ]; then
        echo "$0: gave up waiting: $waiting. See which pod is not ready: kubectl get pods --selector app=replidict" >&2
        exit 1
    fi
    sleep "$pause"
done
