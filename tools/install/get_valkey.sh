#!/bin/sh
# Installs conda-forge's Valkey into .venv/lib/valkey, for the conformance tests of the release tier.
# It has a directory of its own, so that it never takes the place of the Redis that the other tests start.
set -eu
prefix=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/valkey
[ ! -x "$prefix/bin/valkey-server" ] || exit 0
conda=$(command -v micromamba || command -v mamba || command -v conda) || { echo "Valkey needs micromamba, mamba or conda" >&2; exit 1; }
"$conda" create --yes --quiet --prefix "$prefix" --channel conda-forge --override-channels valkey-server >/dev/null
