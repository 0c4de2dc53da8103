#!/bin/sh
# Unpacks Debian's PHP with phpredis, and the libraries that this system lacks, into .venv/lib/php, for tests/coordinator/redis_port/test_php.py.
set -eu
target=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/php
[ -x "$target/php" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq php-cli 2>/dev/null || { apt-get update -qq && apt-get download -qq php-cli; }
php=$(dpkg-deb --field php-cli_*.deb Depends | sed 's/-cli.*//')
apt-get download -qq "$php-cli" "$php-redis" "$php-igbinary"
apt-get install --simulate --no-install-recommends php-cli php-redis | sed -n 's/^Inst \(lib[^ ]*\) .*/\1/p' | xargs -r apt-get download -qq
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
mkdir -p "$target"
find . \( -name 'lib*.so*' -o -name redis.so -o -name igbinary.so \) -exec cp -P {} "$target" \;
install -m 0755 "usr/bin/$php" "$target/php"
