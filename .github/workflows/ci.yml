name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          # The oldest Python runs everything, because only it can install the oldest dependencies.
          - {python: "3.14", arguments: --shard 1/4}
          - {python: "3.14", arguments: --shard 2/4}
          - {python: "3.14", arguments: --shard 3/4}
          - {python: "3.14", arguments: --shard 4/4}
          - {python: "3.15", arguments: --version-tests}  # The Docker image's.
    # .ci/run installs Debian's packages, and its fault tests create network namespaces and mounts.
    container: &container
      image: python:${{ matrix.python }}-bookworm
      options: --privileged --init --shm-size=1g --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps: &steps
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # Some tests run earlier releases.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ matrix.arguments }}
        env:
          PYTHON: /usr/local/bin/python${{ matrix.python }}

  weekly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - {python: "3.14", arguments: --weekly --shard 1/4}
          - {python: "3.14", arguments: --weekly --shard 2/4}
          - {python: "3.14", arguments: --weekly --shard 3/4}
          - {python: "3.14", arguments: --weekly --shard 4/4}
    container: *container
    steps: *steps
