#!/bin/sh
# Puts uWSGI for the Python of .venv into .venv/lib/uwsgi, for the tests in tests/contrib. Compiling it needs a C compiler.
set -eu
venv=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}
target=$venv/lib/uwsgi
[ -x "$target/uwsgi" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
mkdir -p "$target"
UWSGI_PROFILE=pyonly "$venv/bin/python" -m pip install --quiet --no-cache-dir --target . 'uwsgi>=2.0.30,<3'
install -m 0755 bin/uwsgi "$target/uwsgi"
