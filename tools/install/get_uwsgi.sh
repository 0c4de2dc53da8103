#!/bin/sh
# Puts uWSGI for the Python of .venv into .venv/lib/uwsgi, for the tests in tests/contrib. For Debian's Python it unpacks Debian's
# build, with the libraries that this system lacks. For any other Python it compiles uWSGI, which needs a C compiler.
set -eu
venv=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}
target=$venv/lib/uwsgi
[ -x "$target/uwsgi" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
mkdir -p "$target"
if ! command -v apt-get >/dev/null || [ "$(readlink -f "$venv/bin/python")" != "$(readlink -f /usr/bin/python3)" ]; then
  UWSGI_PROFILE=pyonly "$venv/bin/python" -m pip install --quiet --no-cache-dir --target . 'uwsgi>=2.0.30,<3'
  install -m 0755 bin/uwsgi "$target/uwsgi"
  exit 0
fi
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq uwsgi-core uwsgi-plugin-python3 2>/dev/null || { apt-get update -qq && apt-get download -qq uwsgi-core uwsgi-plugin-python3; }
apt-get install --simulate --no-install-recommends uwsgi-plugin-python3 | sed -n 's/^Inst \(lib[^ ]*\) .*/\1/p' | xargs -r apt-get download -qq
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
find . -name 'lib*.so*' -exec cp -P {} "$target" \;
find usr/lib/uwsgi -type f -name 'python3*_plugin.so' -exec cp {} "$target" \;
install -m 0755 usr/bin/uwsgi-core "$target/uwsgi"
