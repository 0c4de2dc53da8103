#!/bin/sh
# Runs a command with the newest PostgreSQL of conda-forge as the server of the tests and the harness. Needs micromamba, mamba or conda.
#
#     tools/newest_postgres.sh .venv/bin/pytest tests/conformance -k postgres
set -eu
[ $# -gt 0 ] || { echo "newest_postgres.sh: name the command to run" >&2; exit 2; }
conda=$(command -v micromamba || command -v mamba || command -v conda) || { echo "The newest PostgreSQL needs micromamba, mamba or conda" >&2; exit 1; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
chmod 0755 "$folder" # root's tests start the server as `nobody`
"$conda" create --yes --quiet --prefix "$folder/postgres" --channel conda-forge --override-channels postgresql >/dev/null
"$folder/postgres/bin/postgres" --version
HOLDFAST_TEST_POSTGRES_BIN=$folder/postgres/bin "$@"
