"""The files in deploy/, which docs/operations/containers.md describes. The containers' commands run as processes on
loopback."""

import json
import os
import re
import shlex
import signal
import stat
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubernetes_validate import validate

from replidict.http.server import GRACE_SECONDS, HAND_OVER_SECONDS
from replidict.local_copy.runner import REVOKE_TIMEOUT
from replidict.node.archiving import FINISH_WITHIN
from tests.compat import old_release
from tests.support.clusters import free_addresses, wait_until
from tests.support.namespaces import run_in_namespaces
from tests.support.serving import ROOT, Serve, curl, free_ports, http_status, killed_at_exit, run, wait_until_ready
from tools.container_context import in_context

pytestmark = pytest.mark.slow

DEPLOY = ROOT / "deploy"
SERVICES: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
NODES = ["node1", "node2", "node3"]
MACHINE: dict[str, Any] = yaml.safe_load((DEPLOY / "machine.yaml").read_text())["services"]["node"]

RESOURCES: list[dict[str, Any]] = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
"""The resources for Kubernetes."""
POD: dict[str, Any] = next(each["spec"]["template"]["spec"] for each in RESOURCES if each["kind"] == "StatefulSet")


def on_loopback(text: str, root: Path, raft: list[str]) -> str:
    """Adapt a container's command or setting to this machine, which has other paths and host names."""
    for name, port in zip(NODES, raft, strict=True):
        text = text.replace(f"{name}:9001", f"localhost:{port}").replace(f"/secrets/{name}.", "/secrets/localhost.")
    return text.replace("/secrets/", f"{root}/secrets/").replace(" /archive", f" {root}/archive")


def make_secrets(folder: Path, name: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["sh", DEPLOY / "secrets.sh", folder, name], capture_output=True, text=True)


@pytest.mark.exhaustive
def test_three_nodes_with_tls(tmp_path: Path) -> None:
    """The commands of the compose file start three nodes, which trust only each other, by the certificates of
    secrets.sh. With the token, a write on one can be read on another. A node that was stopped comes back."""
    secrets = tmp_path / "secrets"
    made = []
    for _ in range(2):  # the second run keeps the existing files
        assert make_secrets(secrets, "localhost").returncode == 0
        made.append({file.name: file.read_bytes() for file in secrets.iterdir()})
    assert made[0] == made[1]
    assert {stat.S_IMODE(file.stat().st_mode) for file in secrets.glob("*.key")} == {0o600}

    raft = free_ports(3)
    http = free_ports(3)
    nodes = []
    settings = dict[str, str]()
    for number, name in enumerate(NODES):
        command = on_loopback(SERVICES[name]["command"], tmp_path, raft)
        command = command.replace("0.0.0.0:8001", f"127.0.0.1:{http[number]}").replace("/data/", f"{tmp_path}/{name}/")
        program, *arguments = shlex.split(command)
        assert (program, arguments[:2]) == ("serve", ["--id", name])
        settings = {key: on_loopback(value, tmp_path, raft) for key, value in SERVICES[name]["environment"].items()}
        (tmp_path / name).mkdir()
        nodes.append(Serve(tmp_path, name, *arguments[2:], environment=settings))
    with killed_at_exit(nodes):
        for node in nodes:
            node.start()
        urls = [f"http://localhost:{port}" for port in http]
        for url in urls:
            wait_until_ready(url)
        token = f"Authorization: Bearer {(secrets / 'token').read_text().strip()}"
        assert http_status("-X", "PUT", "-d", "distributed", f"{urls[0]}/kv/hello") == 401
        assert http_status("-X", "PUT", "-d", "distributed", "-H", token, f"{urls[0]}/kv/hello") == 204
        assert curl("-H", token, f"{urls[2]}/kv/hello?consistency=linearizable") == "distributed"
        assert len(json.loads(curl("-H", token, f"{urls[1]}/members"))["members"]) == 3

        asks = ["get", "hello", "--node", f"localhost:{raft[1]}"]
        known = run(*asks, variables=settings)
        assert (known.returncode, known.stdout) == (0, "distributed\n")
        assert run(*asks).returncode != 0

        probe = SERVICES["node2"]["healthcheck"]["test"]
        probe = [part.replace("localhost:8001", f"localhost:{http[1]}") for part in probe[1:]]
        # Docker passes its user's proxy on to containers. Nobody listens at this one.
        probe = ["env", "no_proxy=", f"http_proxy=http://{free_addresses(1)[0]}", *probe]
        wait_until(lambda: subprocess.run(probe, check=False).returncode == 0, "it is healthy", 60)
        assert nodes[1].end(signal.SIGTERM) == 0
        assert subprocess.run(probe, check=False, capture_output=True).returncode != 0
        nodes[1].start()
        wait_until(lambda: subprocess.run(probe, check=False, capture_output=True).returncode == 0, "it is back", 60)


def test_a_certificate_after_the_key_was_away(tmp_path: Path) -> None:
    """Without ca.key, secrets.sh fails. When the key is back, a second run makes the missing certificate."""
    assert make_secrets(tmp_path, "first").returncode == 0
    key = (tmp_path / "ca.key").rename(tmp_path / "away")
    assert make_secrets(tmp_path, "second").returncode != 0
    key.rename(tmp_path / "ca.key")
    assert make_secrets(tmp_path, "second").returncode == 0
    assert (tmp_path / "second.pem").read_text().startswith("-----BEGIN CERTIFICATE")


@pytest.mark.parametrize(
    ("name", "check"),
    [("10.0.0.1", "ip"), ("fd00::1", "ip"), ("1.example", "hostname"), ("long." * 30 + "example", "hostname")],
)
def test_a_certificate_is_valid_for_its_name_or_address(tmp_path: Path, name: str, check: str) -> None:
    assert make_secrets(tmp_path, name).returncode == 0
    verify = ["openssl", "verify", "-CAfile", "ca.pem", f"-verify_{check}", name, f"{name}.pem"]
    assert subprocess.run(verify, cwd=tmp_path, capture_output=True).returncode == 0


@pytest.mark.parametrize("name", ["10.0.0.1:7000", "host:7000", "[fd00::1]:7000"])
def test_a_name_with_a_port_is_refused(tmp_path: Path, name: str) -> None:
    refused = make_secrets(tmp_path, name)
    assert refused.returncode == 1 and "without a port" in refused.stderr and not any(tmp_path.iterdir())


@pytest.mark.parametrize("gone", ["ca.pem", "node.key"])
def test_half_a_pair_is_not_replaced(tmp_path: Path, gone: str) -> None:
    """secrets.sh never overwrites the authority's key, and doesn't report success for a certificate without its key."""
    assert make_secrets(tmp_path, "node").returncode == 0
    (tmp_path / gone).unlink()
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    refused = make_secrets(tmp_path, "node")
    assert refused.returncode == 1 and f"{gone} is missing" in refused.stderr
    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == before


@pytest.mark.exhaustive
def test_three_machines(tmp_path: Path) -> None:
    """With machine.yaml on each of three machines, a cluster works behind published ports. It keeps running while its
    containers are replaced one by one, one of them with its volume. It recovers when all restart with new addresses,
    and loses no write."""
    run_in_namespaces("tests.docs.machines", tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("begins", ["empty", "with peers"])
def test_pods_replace_a_lost_volume(tmp_path: Path, begins: str) -> None:
    """With the arguments of kubernetes.yaml, pods create a cluster, or take over one that 2.0.0 has created with
    `--peer`. A pod that then loses its volume becomes a voter again, with all data, and without manual steps.
    """
    run_in_namespaces(
        "tests.docs.pods", tmp_path, *([] if begins == "empty" else [old_release.sources(old_release.PREVIOUS)])
    )


def test_containers_and_compose_file_agree() -> None:
    """In the compose file, each node knows the others, and has its own certificate and the image's paths."""
    text = (DEPLOY / "Containerfile").read_text()
    assert json.loads(re.findall(r"^ENTRYPOINT (.*)$", text, re.MULTILINE)[0]) == ["replidict"]
    program = SERVICES["secrets"]["entrypoint"][0]
    assert f"COPY deploy/secrets.sh /usr/local/bin/{program}\n" in text
    assert SERVICES["secrets"]["command"] == ["/secrets", *NODES]
    for name in NODES:
        service = SERVICES[name]
        assert re.findall(r"--(?:addr|discover) (\w+):9001", service["command"]) == [name, *NODES]
        assert service["environment"]["REPLIDICT_CERT"] == f"/secrets/{name}.pem"
        assert service["environment"]["REPLIDICT_CERT_KEY"] == f"/secrets/{name}.key"
    for service in [MACHINE, *(SERVICES[name] for name in NODES)]:
        for volume in service["volumes"]:
            directory = volume.split(":")[1]
            assert re.search(rf"install --directory .* {directory}\b", text)
        assert service["healthcheck"] == SERVICES["node1"]["healthcheck"]


def test_the_image_gets_what_it_needs_and_no_secret():
    """The image's build context has every file that the wheel and the Containerfile need, and no secrets or caches."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = settings["project"]
    wheel = settings["tool"]["hatch"]["build"]["targets"]["wheel"]
    needed = ["pyproject.toml", *project["license-files"], *wheel["force-include"]]
    needed += [f"{package}/__init__.py" for package in wheel["packages"]]
    recipe = (DEPLOY / "Containerfile").read_text()
    needed += re.findall(r"^COPY (\w\S*)", recipe, re.MULTILINE)
    [pins] = re.findall(r"pip wheel .*--build-constraint /source/(\S+)", recipe)
    assert "\nsetuptools==" in (ROOT / pins).read_text()
    needed.append(pins)
    assert in_context(needed) == needed
    assert in_context(["deploy/secrets/ca.key", "secrets/token", "replidict/__pycache__/a.pyc"]) == []


def test_kubernetes_starts_all_pods_and_stops_none():
    """The pods start together, because one alone never gets ready. With that policy, Kubernetes' own rolling update
    would ignore a pod that is down, so it is turned off."""
    [nodes] = [each["spec"] for each in RESOURCES if each["kind"] == "StatefulSet"]
    assert (nodes["podManagementPolicy"], nodes.get("updateStrategy")) == ("Parallel", {"type": "OnDelete"})


KUBECTL = """#!/bin/sh
# Stands in for kubectl. Each pod is a file that says "old" or "new", and "ready", "starting" or "broken".
cd "$(dirname "$0")/pods"
case "$*" in
"get --namespace test statefulset "*)
    echo "1,1,3,$(grep -l ready * | wc -l),$(grep -l new * | wc -l),new"
    for pod in *; do state=$(sed s/starting/ready/ "$pod"); echo "$state" > "$pod"; done ;;
"get --namespace test pods "*) echo $(grep -l old *) ;;
"create --raw /api/v1/namespaces/test/pods/"*"/eviction "*)
    pod=$(sed 's/.*"name": "\\([^"]*\\)".*/\\1/')
    if grep -L ready * | grep -qvx "$pod"; then
        echo "Cannot evict pod as it would violate the pod's disruption budget." >&2
        exit 1
    fi
    echo "new starting" > "$pod" ;;
*) exit 2 ;;
esac
"""


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("last", "status", "after"),
    [
        ("old ready", 0, ["new ready"] * 3),
        ("old broken", 0, ["new ready"] * 3),
        ("new broken", 1, ["old ready", "old ready", "new broken"]),
    ],
)
def test_rolling_keeps_to_the_disruption_budget(tmp_path, last, status, after):
    """roll.sh replaces pods only by eviction, and begins with one that is down. If the new version is broken, it stops
    no other pod, and says why it gave up.
    """
    pods = [tmp_path / "pods" / f"replidict-{number}" for number in range(3)]
    pods[0].parent.mkdir()
    for pod, state in zip(pods, ["old ready", "old ready", last], strict=True):
        pod.write_text(state + "\n")
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    settings = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "ROLL_PAUSE": "0", "ROLL_ROUNDS": "4"}
    done = subprocess.run([DEPLOY / "roll.sh", "test"], env=settings, capture_output=True, text=True, timeout=60)
    assert (done.returncode, [pod.read_text().strip() for pod in pods]) == (status, after), done.stderr
    assert ("disruption budget" in done.stderr) == bool(status)


@pytest.mark.exhaustive
def test_the_resources_of_kubernetes_are_valid() -> None:
    """The resources have only fields that Kubernetes knows, in the releases of the last years."""
    for resource in RESOURCES:
        for release in ("1.27", "1.31", "1.35"):
            validate(resource, release, strict=True)


def test_pods_know_each_other() -> None:
    """The pods discover each other through the service, which also lists those that are not ready. Each goes by the
    name that the service gives it, and has a certificate for it. The services and the disruption budget select these
    pods, and the budget keeps a majority running."""
    found = {(each["kind"], each["metadata"]["name"]): each["spec"] for each in RESOURCES}
    nodes = found["StatefulSet", "replidict"]
    budget = found["PodDisruptionBudget", "replidict"]
    pod = nodes["template"]["spec"]
    labels = nodes["template"]["metadata"]["labels"]
    [container] = pod["containers"]
    settings = {each["name"]: each.get("value", "") for each in container["env"]}
    names = [f"replidict-{number}" for number in range(nodes["replicas"])]
    service = nodes["serviceName"]
    expected = {f"--addr=$(NAME).{service}:9001", f"--discover={service}:9001", f"--voter-count={len(names)}"}
    assert expected <= set(container["args"])
    assert found["Service", service]["publishNotReadyAddresses"]
    assert settings["REPLIDICT_CERT"] == f"/secrets/$(NAME).{nodes['serviceName']}.pem"
    assert settings["REPLIDICT_CERT_KEY"] == f"/secrets/$(NAME).{nodes['serviceName']}.key"

    assert found["Service", nodes["serviceName"]]["clusterIP"] == "None"
    selected = [found["Service", name]["selector"] for name in ("replidict", "replidict-http")]
    assert [*selected, budget["selector"]["matchLabels"], nodes["selector"]["matchLabels"]] == [labels] * 4
    assert budget["maxUnavailable"] * 2 < nodes["replicas"]
    assert f"useradd --uid {pod['securityContext']['runAsUser']} " in (DEPLOY / "Containerfile").read_text()
    page = (ROOT / "docs/operations/containers.md").read_text()
    assert f"deploy/secrets.sh secrets {' '.join(f'{name}.{service}' for name in names)}\n" in page


def test_pods_avoid_each_other_on_machines_without_a_zone() -> None:
    """Anti-affinity keeps the pods apart. The scheduler ignores all spread constraints if a label of one is missing."""
    [preference] = POD["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    [zones] = POD["topologySpreadConstraints"]
    assert preference["podAffinityTerm"]["topologyKey"] == "kubernetes.io/hostname"
    assert preference["podAffinityTerm"]["labelSelector"] == zones["labelSelector"]


def test_a_busy_pod_is_not_killed() -> None:
    """The liveness probe only opens a TCP connection. An HTTP probe would kill a node that has too many connections,
    because that answers every request with 503.
    """
    assert POD["containers"][0]["livenessProbe"].keys() & {"httpGet", "tcpSocket", "exec"} == {"tcpSocket"}


def test_pods_restart_one_after_the_other() -> None:
    """A pod is not ready before the DNS caches have forgotten its last address. Until then, the other nodes may not
    find it, and Kubernetes must not stop another one."""
    assert POD["containers"][0]["readinessProbe"]["initialDelaySeconds"] > 30  # seconds that DNS answers are cached


def test_a_pod_that_stops_still_serves_for_a_while() -> None:
    """A pod goes on serving until the service sends it no more connections. Then it has enough time to stop."""
    command, seconds = POD["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert command == "sleep"
    needed = int(seconds) + GRACE_SECONDS + HAND_OVER_SECONDS + FINISH_WITHIN + 2 * REVOKE_TIMEOUT
    assert needed < POD["terminationGracePeriodSeconds"]
