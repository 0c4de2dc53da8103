name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    # Root in Debian, because tests create network namespaces and need Debian's Chromium and PostgreSQL.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update -qq && apt-get install -qq bc iproute2 jq nftables
      - run: make setup PYTHON=python
      - uses: mamba-org/setup-micromamba@v2  # for MySQL, which Debian lacks
        with:
          init-shell: none
      - run: .ci/install-programs
      - run: make test-all

  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          # The last one is `python`; `make newest` finds the first on the PATH.
          python-version: |
            3.14
            3.11
      - run: make check docs lowest newest PYTHON=python
