# Three nodes on one machine, for development: docker compose --file packaging/compose/compose.yaml up --wait
# There is no TLS or authentication, so the ports are published only on localhost.
name: coracle

x-node: &node
  build:
    context: ../..
    dockerfile: packaging/container/Containerfile
  environment:
    CORACLE_PEERS: /dns/node-1/tcp/9490,/dns/node-2/tcp/9490,/dns/node-3/tcp/9490
    CORACLE_BIND: 0.0.0.0:9490
    CORACLE_API: 0.0.0.0:9590
    CORACLE_REDIS: 0.0.0.0:9690
    # Taken from your shell: for example, CORACLE_REDIS_MODE=standalone or CORACLE_REDIS_SENTINEL=0.0.0.0:9890.
    CORACLE_REDIS_MODE:
    CORACLE_REDIS_SENTINEL:
    CORACLE_HTTP: 0.0.0.0:9790
    CORACLE_INSECURE: "true"
  healthcheck:
    test: [CMD, coracle, count, --prefix, health/, --endpoints, "127.0.0.1:9590", --timeout, 2s]
    interval: 5s
    start_period: 30s
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]

services:
  node-1:
    <<: *node
    hostname: node-1
    command: [serve, /dns/node-1/tcp/9490]
    ports: ["127.0.0.1:9590:9590", "127.0.0.1:9690:9690", "127.0.0.1:9790:9790"]
    volumes: ["node-1:/var/lib/coracle"]
  node-2:
    <<: *node
    hostname: node-2
    command: [serve, /dns/node-2/tcp/9490]
    ports: ["127.0.0.1:9591:9590", "127.0.0.1:9691:9690", "127.0.0.1:9791:9790"]
    volumes: ["node-2:/var/lib/coracle"]
  node-3:
    <<: *node
    hostname: node-3
    command: [serve, /dns/node-3/tcp/9490]
    ports: ["127.0.0.1:9592:9590", "127.0.0.1:9692:9690", "127.0.0.1:9792:9790"]
    volumes: ["node-3:/var/lib/coracle"]

volumes:
  node-1:
  node-2:
  node-3:
