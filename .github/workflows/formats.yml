# CI opens only the oldest and the newest stored formats. This opens all of them when the code that reads them changes.
name: Stored formats

on:
  push:
    branches: [main]
    paths: &readers
      - relay/cluster/**
      - relay/core/auth/**
      - relay/core/last_values/**
      - relay/core/queues/**
      - relay/core/sessions/**
      - relay/interfaces/slot_commands.py
      - relay/keys/**
      - relay/node/**
      - relay/redis/**
      - relay/store/**
      - relay/test/data/format*/**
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
