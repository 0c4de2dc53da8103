#!/bin/sh
# Installs conda-forge's Go into .venv/lib/go, for examples/go and `make generated-clients`, unless Go 1.23 or later is on the PATH.
set -eu
target=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/go
[ -x "$target/bin/go" ] && exit 0
minor=$(go version 2>/dev/null | sed -n 's/.* go1\.\([0-9]*\).*/\1/p')
[ "${minor:-0}" -ge 23 ] && exit 0
conda=$(command -v micromamba || command -v mamba || command -v conda) || { echo "Install Go 1.23 or later, or else micromamba, mamba or conda" >&2; exit 1; }
"$conda" create --yes --quiet --prefix "$target" --channel conda-forge --override-channels go-nocgo=1.26 >/dev/null
