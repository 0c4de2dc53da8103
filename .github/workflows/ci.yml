# Runs the same Make targets as .ci/run, as separate jobs.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: make --keep-going check docs PYTHON=python

  fast-tier:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make test PYTHON=python

  full-tier:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests run as root in Debian, because they create network namespaces and need Debian's Chromium and PostgreSQL.
    container:
      image: python:3.11-bookworm
      options: --init --privileged
    steps:
      # The upgrade tests check out earlier releases, so they need the whole history.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      # micromamba installs MySQL, which Debian does not package, and a current Go.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update -qq && apt-get install -qq bc iproute2 jq nftables
      - run: make programs PYTHON=python
      - run: make test-full

  packaging:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          # The last version becomes `python`. `make newest` finds the other one on the PATH.
          python-version: |
            3.14
            3.11
      - run: make --keep-going packaging PYTHON=python
