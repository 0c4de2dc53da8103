#!/bin/sh
# Gets the PostgreSQL and the Redis that the tests start, as far as the system has none: conda-forge's, into .venv/servers, or, where there
# is no micromamba, mamba or conda, those of Python packages.
set -eu
cd "$(dirname "$0")/../.."
venv=${VENV:-.venv}
servers=$PWD/$venv/servers
missing=
command -v initdb >/dev/null || ls /usr/lib/postgresql/*/bin/initdb "$servers/bin/initdb" >/dev/null 2>&1 || missing="postgresql"
command -v redis-server >/dev/null || [ -x "$servers/bin/redis-server" ] || missing="$missing redis-server"
[ -n "$missing" ] || exit 0
# PostgreSQL does not run as root, but as `nobody` then, who has to reach it.
is_reached() { [ "$(id -u)" -ne 0 ] || runuser -u nobody -- test -x "$servers/bin"; }
for conda in micromamba mamba conda; do
  command -v "$conda" >/dev/null || continue
  # shellcheck disable=SC2086 # a list of names
  "$conda" create --yes --quiet --prefix "$servers" --channel conda-forge --override-channels $missing >/dev/null && is_reached && exit 0
done
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --group servers
