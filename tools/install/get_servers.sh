#!/bin/sh
# Installs PostgreSQL and Redis for the tests, unless the system has them. They come from conda-forge and go into .venv/servers.
# Without micromamba, mamba or conda, they come from the Python packages of the dependency group `servers`.
set -eu
cd "$(dirname "$0")/../.."
venv=${VENV:-.venv}
servers=$PWD/$venv/servers
missing=
command -v initdb >/dev/null || ls /usr/lib/postgresql/*/bin/initdb "$servers/bin/initdb" >/dev/null 2>&1 || missing="postgresql"
command -v redis-server >/dev/null || [ -x "$servers/bin/redis-server" ] || missing="$missing redis-server"
[ -n "$missing" ] || exit 0
# PostgreSQL refuses to run as root, so root's tests start it as `nobody`. That user must be able to access the programs.
is_accessible() { [ "$(id -u)" -ne 0 ] || runuser -u nobody -- test -x "$servers/bin"; }
for conda in micromamba mamba conda; do
  command -v "$conda" >/dev/null || continue
  # shellcheck disable=SC2086 # word splitting of the package names is intended
  "$conda" create --yes --quiet --prefix "$servers" --channel conda-forge --override-channels $missing >/dev/null && is_accessible && exit 0
done
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --group servers
