# One node of three, each on a machine of its own: NAME=db-a podman compose -f deploy/machine.yaml up --detach
# The same file does for all of them, with the machine's name as NAME. docs/operations/containers.md says what they need before.
name: replidict

services:
  node:
    image: replidict
    build:
      context: ..
      dockerfile: deploy/Containerfile
    hostname: ${NAME:?the name by which the other machines reach this one}
    command: >-
      serve --addr ${NAME}:9001 --listen 0.0.0.0:9001 --data /data/node
      --discover db-a:9001 --discover db-b:9001 --discover db-c:9001 --voter-count 3
      --http 0.0.0.0:8001 --http-token-file /secrets/token
    environment:
      REPLIDICT_CA: /secrets/ca.pem
      REPLIDICT_CERT: /secrets/${NAME}.pem
      REPLIDICT_CERT_KEY: /secrets/${NAME}.key
      # To survive the loss of all machines, fill in these lines. The first is the same as --archive.
      # REPLIDICT_ARCHIVE: s3://my-bucket/dict
      # AWS_SHARED_CREDENTIALS_FILE: /secrets/aws-credentials
    volumes: ["node:/data", "./secrets:/secrets:ro"]
    ports: ["9001:9001", "127.0.0.1:8001:8001"]
    restart: unless-stopped
    stop_grace_period: 30s
    healthcheck:
      test: [CMD, env, no_proxy=localhost, python3, -c, "from urllib.request import urlopen; urlopen('http://localhost:8001/readyz', timeout=5)"]
      interval: 10s
      start_period: 30s

volumes:
  node:
