# One node. See docs/deployment/docker.md.
name: relay

services:
  relay:
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      args:
        EXTRAS: ${EXTRAS:-}
    env_file:
      - {path: secrets.env, format: raw}        # raw, because the hashes contain "$"
    environment:
      RELAY_LISTENERS__0__PROXIES__TRUSTED: "[${NETWORK_PREFIX:-172.30.80}.1]"
      RELAY_TIMING__STOP_MAX_S: "55"            # a little less than stop_grace_period
    ports:
      - 127.0.0.1:8080:8080
      - 127.0.0.1:8000:8000
      - 127.0.0.1:9080:9080
    volumes:
      - ./relay.yaml:/etc/relay/relay.yaml:ro
      - data:/var/lib/relay
    ulimits: {nofile: 1048576}
    stop_grace_period: 60s                      # time for the running calls and jobs to finish
    restart: unless-stopped

# A proxy on the host reaches the published ports from the gateway's address, which the web listener trusts.
networks:
  default:
    ipam:
      config:
        - subnet: ${NETWORK_PREFIX:-172.30.80}.0/24
          gateway: ${NETWORK_PREFIX:-172.30.80}.1

volumes:
  data:
