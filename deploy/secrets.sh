#!/bin/sh
# secrets.sh DIRECTORY NAME...
# Makes what the nodes of a cluster trust each other by: an authority (ca.pem, ca.key), a certificate for each NAME, under
# which the other nodes reach it (NAME.pem, NAME.key), and a token for HTTP (token). What is there already stays.
# A NAME is a host name or an IP address, without a port.
set -eu
fail() {
    echo "$0: $1" >&2
    exit 1
}
case "${1:--}" in -*) fail "usage: secrets.sh DIRECTORY NAME..." ;; esac
directory=$1
shift
for name; do
    case "$name" in
        *]*) ;;
        *:*:*) continue ;; # IPv6
        *:*) ;;
        *) continue ;;
    esac
    fail "$name is not a host name or an IP address: give it without a port, and without brackets"
done
umask 077
mkdir -p "$directory"
cd "$directory"
key="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"

if [ ! -s ca.pem ]; then
    [ ! -s ca.key ] || fail "ca.pem is missing beside ca.key: put it back, or move ca.key away to make a new authority"
    openssl req -x509 $key -days 3650 -subj "/CN=the authority of a replidict cluster" \
        -addext "keyUsage=critical,keyCertSign,cRLSign" -keyout ca.key -out ca.pem
fi
for name; do
    if [ ! -s "$name.pem" ]; then
        case "$name" in *:*) kind=IP ;; *[!0-9.]*) kind=DNS ;; *) kind=IP ;; esac
        common_name=$(printf %.64s "$name") # the most that X.509 allows. Nodes check only subjectAltName.
        openssl req -new $key -subj "/CN=$common_name" -keyout "$name.key" -out "$name.request"
        printf '%s\n' "subjectAltName=$kind:$name" "extendedKeyUsage=serverAuth,clientAuth" "keyUsage=digitalSignature" \
            "basicConstraints=CA:FALSE" "subjectKeyIdentifier=hash" "authorityKeyIdentifier=keyid" > "$name.extensions"
        openssl x509 -req -in "$name.request" -CA ca.pem -CAkey ca.key -CAcreateserial -days 825 \
            -extfile "$name.extensions" -out "$name.pem"
        rm "$name.request" "$name.extensions"
    fi
    [ -s "$name.key" ] || fail "$name.key is missing beside $name.pem: put it back, or move $name.pem away to make both"
done
[ -s token ] || openssl rand -hex 32 > token
