# Builds what a release consists of, and keeps the packages as the run's artifact. It publishes to no index.
name: Release

on:
  push:
    tags: ["*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    container: python:${{ matrix.python }}-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: bin/wheels python${{ matrix.python }}
      - uses: actions/upload-artifact@v6
        with:
          name: python-${{ matrix.python }}
          path: dist/
          if-no-files-found: error

  npm:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 24
      - run: npm pack ./relay/client/browser
      - uses: actions/upload-artifact@v6
        with:
          name: npm
          path: relay-messaging-*.tgz
          if-no-files-found: error

  # The image is checked but not kept, because its base is a stand-in.
  image:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # bin/image needs Debian, chroot and a network namespace.
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - run: apt-get update && apt-get install -y --no-install-recommends buildah debootstrap iproute2
      - run: bin/image
