#!/bin/sh
# Unpacks Debian's PgBouncer and its libraries into .venv/lib/pgbouncer, for tests/conformance. The package is not installed,
# because that would start a server.
set -eu
target=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/pgbouncer
[ -x "$target/pgbouncer" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq pgbouncer 2>/dev/null || { apt-get update -qq && apt-get download -qq pgbouncer; }
# shellcheck disable=SC2046 # word splitting of the package names is intended
apt-get download -qq $(apt-cache depends pgbouncer | sed -n 's/.*Depends: \(libc-\?ares\S*\|libevent\S*\)$/\1/p')
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
mkdir -p "$target"
find usr/lib -name '*.so*' -exec cp -P {} "$target" \;
install -m 0755 usr/sbin/pgbouncer "$target/pgbouncer"
