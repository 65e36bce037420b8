# Three nodes of replidict with TLS between them, each a container: podman compose -f deploy/compose.yaml up
# On one machine this is for trying it out; docs/operations/containers.md says what differs on three.
name: replidict

x-node: &node
  image: replidict
  depends_on:
    secrets:
      condition: service_completed_successfully
  restart: unless-stopped # a node that was removed exits on every start, so stop its container
  stop_grace_period: 30s # to finish requests, hand over the leadership, and upload the last writes
  healthcheck:
    test: [CMD, env, no_proxy=localhost, python3, -c, "from urllib.request import urlopen; urlopen('http://localhost:8001/readyz', timeout=5)"]
    interval: 10s
    start_period: 30s

services:
  secrets:
    image: replidict
    build:
      context: ..
      dockerfile: deploy/Containerfile
    entrypoint: [replidict-secrets]
    command: [/secrets, node1, node2, node3]
    volumes: ["secrets:/secrets"]

  node1:
    <<: *node
    command: >-
      serve --id node1 --addr node1:9001 --data /data/node --archive /archive
      --discover node1:9001 --discover node2:9001 --discover node3:9001
      --http 0.0.0.0:8001 --http-token-file /secrets/token
    environment: &settings
      REPLIDICT_CA: /secrets/ca.pem
      REPLIDICT_CERT: /secrets/node1.pem
      REPLIDICT_CERT_KEY: /secrets/node1.key
    volumes: ["node1:/data", "archive:/archive", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:8001:8001"]

  node2:
    <<: *node
    command: >-
      serve --id node2 --addr node2:9001 --data /data/node --archive /archive
      --discover node1:9001 --discover node2:9001 --discover node3:9001
      --http 0.0.0.0:8001 --http-token-file /secrets/token
    environment:
      <<: *settings
      REPLIDICT_CERT: /secrets/node2.pem
      REPLIDICT_CERT_KEY: /secrets/node2.key
    volumes: ["node2:/data", "archive:/archive", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:8002:8001"]

  node3:
    <<: *node
    command: >-
      serve --id node3 --addr node3:9001 --data /data/node --archive /archive
      --discover node1:9001 --discover node2:9001 --discover node3:9001
      --http 0.0.0.0:8001 --http-token-file /secrets/token
    environment:
      <<: *settings
      REPLIDICT_CERT: /secrets/node3.pem
      REPLIDICT_CERT_KEY: /secrets/node3.key
    volumes: ["node3:/data", "archive:/archive", "secrets:/secrets:ro"]
    ports: ["127.0.0.1:8003:8001"]

volumes:
  secrets:
  archive:
  node1:
  node2:
  node3:
