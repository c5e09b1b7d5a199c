name: Fault campaign

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  faults:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        deployment: [single, workers, cluster, one-group, colocated, discovery, small-log, redis, sentinel, redis-cluster, redis-histories, to-cluster, to-redis]
    # The faults need network namespaces, mounts and ptrace.
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - run: apt-get update && apt-get install -y --no-install-recommends iproute2 nftables redis-server strace
      - run: python -m venv .venv && .venv/bin/pip install -e '.[redis,test]'
      - run: >-
          bin/compile -m relay.test.campaigns.faults --on ${{ matrix.deployment }}
          --seed ${{ github.run_number }} --rate 300 --keep-going --verbose
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs-${{ matrix.deployment }}
          path: /tmp/relay-faults-*-logs-*
