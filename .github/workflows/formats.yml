# CI opens only the oldest stored format and that of 1.1. This opens all of them when the code that reads them changes.
name: Stored formats

on:
  push:
    branches: [main]
    paths: &readers
      - relay/cluster/**
      - relay/core/auth/**
      - relay/core/channels/group_*.py
      - relay/core/journal/**
      - relay/core/last_values/**
      - relay/core/queues/**
      - relay/core/rooms/**
      - relay/core/sessions/**
      - relay/interfaces/last_runs.py
      - relay/interfaces/slot_commands.py
      - relay/keys/**
      - relay/nat/files/store.py
      - relay/node/**
      - relay/redis/**
      - relay/store/**
      - relay/test/data/format*/**
      - relay/wire/_originals.py
  pull_request:
    paths: *readers

permissions:
  contents: read

jobs:
  formats:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    container:
      image: python:3.14-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
      - run: apt-get update && apt-get install -y --no-install-recommends redis-server
      - run: bin/test test_data_formats
