#!/bin/sh
# Puts Debian's PgBouncer into .venv/lib/pgbouncer, with the libraries that it brings along, for tests/conformance. Only these files: the
# package itself would start a server.
set -eu
room=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/pgbouncer
[ -x "$room/pgbouncer" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
# The list of packages may be missing or old.
apt-get download -qq pgbouncer 2>/dev/null || { apt-get update -qq && apt-get download -qq pgbouncer; }
# shellcheck disable=SC2046 # a list of names
apt-get download -qq $(apt-cache depends pgbouncer | sed -n 's/.*Depends: \(libc-\?ares\S*\|libevent\S*\)$/\1/p')
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
mkdir -p "$room"
find usr/lib -name '*.so*' -exec cp -P {} "$room" \;
install -m 0755 usr/sbin/pgbouncer "$room/pgbouncer"
