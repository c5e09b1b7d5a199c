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
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.13", "3.15"]  # The oldest, the Docker image's and the newest.
    # .ci/run installs Debian's packages, and its fault tests create network namespaces and mounts.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --privileged --init --shm-size=1g --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # Some tests run earlier releases.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run
        env:
          PYTHON: /usr/local/bin/python${{ matrix.python }}  # Otherwise .ci/run prefers Debian's, which is 3.11.
      - if: ${{ !cancelled() && contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name) }}
        run: .ci/run --weekly
        env:
          PYTHON: /usr/local/bin/python${{ matrix.python }}
