# A cluster of three nodes on one host. See docs/deployment/docker.md.
name: relay-cluster

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
    args:
      EXTRAS: ${EXTRAS:-}
  env_file:
    - {path: secrets.env, format: raw}          # raw, because the hashes contain "$"
  ulimits: {nofile: 1048576}
  stop_grace_period: 60s                        # time for the sessions to migrate
  restart: unless-stopped

x-cluster: &cluster
  RELAY_LISTENERS__0__PROXIES__TRUSTED: "[${NETWORK_PREFIX:-172.30.82}.1]"
  RELAY_TIMING__STOP_MAX_S: "55"                # a little less than stop_grace_period
  RELAY_CLUSTER__LISTEN: tcp:7400
  RELAY_CLUSTER__API: permitted
  RELAY_CLUSTER__SECRET: "{env: CLUSTER_SECRET}"
  RELAY_CLUSTER__PEERS: >-
    [{node: 1, address: "tcp:relay1:7400"},
    {node: 2, address: "tcp:relay2:7400"},
    {node: 3, address: "tcp:relay3:7400"}]

services:
  relay1:
    <<: *node
    environment: {<<: *cluster, RELAY_CLUSTER__NODE: "1"}
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:8001:8000", "127.0.0.1:9081:9080"]
    volumes: ["./relay.yaml:/etc/relay/relay.yaml:ro", "data1:/var/lib/relay"]
  relay2:
    <<: *node
    environment: {<<: *cluster, RELAY_CLUSTER__NODE: "2"}
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:8002:8000", "127.0.0.1:9082:9080"]
    volumes: ["./relay.yaml:/etc/relay/relay.yaml:ro", "data2:/var/lib/relay"]
  relay3:
    <<: *node
    environment: {<<: *cluster, RELAY_CLUSTER__NODE: "3"}
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:8003:8000", "127.0.0.1:9083:9080"]
    volumes: ["./relay.yaml:/etc/relay/relay.yaml:ro", "data3:/var/lib/relay"]

# A proxy on the host reaches the published ports from the gateway's address, which the web listener trusts.
networks:
  default:
    ipam:
      config:
        - subnet: ${NETWORK_PREFIX:-172.30.82}.0/24
          gateway: ${NETWORK_PREFIX:-172.30.82}.1

volumes:
  data1:
  data2:
  data3:
