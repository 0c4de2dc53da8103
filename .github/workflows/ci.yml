# Runs `.ci/run --all`, and the fast tier on a plain Ubuntu.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  fast-tier:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make test PYTHON=python

  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    # The tests run as root in Debian, because they create network namespaces and need Debian's Chromium and PostgreSQL.
    container:
      image: python:3.14-bookworm
      options: --init --privileged
    steps:
      # The upgrade tests check out earlier releases, so they need the whole history.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # micromamba installs MySQL, which Debian does not package, a current Go, and the newest supported Python.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update -qq && apt-get install -qq bc iproute2 jq nftables
      - run: .ci/run --all
        env:
          PYTHON: python
