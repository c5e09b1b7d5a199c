# Two nodes that keep all their state in Valkey. See docs/deployment/docker.md.
name: relay-redis

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
    args:
      EXTRAS: redis${EXTRAS:+,$EXTRAS}
  env_file: &secrets
    - {path: secrets.env, format: raw}          # raw, because the hashes contain "$"
  volumes: ["./relay.yaml:/etc/relay/relay.yaml:ro"]
  depends_on: [redis]                           # so that the nodes stop first
  ulimits: {nofile: 1048576}
  stop_grace_period: 60s                        # time for the sessions to migrate
  restart: unless-stopped

x-store: &store
  RELAY_LISTENERS__0__PROXIES__TRUSTED: "[${NETWORK_PREFIX:-172.30.81}.1]"
  RELAY_TIMING__STOP_MAX_S: "55"                # a little less than stop_grace_period
  RELAY_STORE__KIND: redis
  RELAY_REDIS__ADDRESS: tcp:redis:6379
  RELAY_REDIS__API: permitted
  RELAY_REDIS__PASSWORD: "{env: REDIS_PASSWORD}"

services:
  relay1:
    <<: *node
    environment: {<<: *store, RELAY_NODE_NAME: relay1}
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:8001:8000", "127.0.0.1:9081:9080"]
  relay2:
    <<: *node
    environment: {<<: *store, RELAY_NODE_NAME: relay2}
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:8002:8000", "127.0.0.1:9082:9080"]
  redis:
    image: valkey/valkey:9.1
    user: valkey
    env_file: *secrets
    command:
      - sh
      - -c
      - exec valkey-server --appendonly yes --appendfsync always --requirepass "$${REDIS_PASSWORD:?add it to secrets.env}"
    volumes: ["data:/data"]
    restart: unless-stopped

# A proxy on the host reaches the published ports from the gateway's address, which the web listener trusts.
networks:
  default:
    ipam:
      config:
        - subnet: ${NETWORK_PREFIX:-172.30.81}.0/24
          gateway: ${NETWORK_PREFIX:-172.30.81}.1

volumes:
  data:
