#!/bin/sh
# Unpacks Debian's nginx with its stream module, HAProxy, and the libraries that this system lacks, into .venv/lib/proxies, for the tests of
# deploy/proxies. Installing the packages would start two servers.
set -eu
target=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/proxies
[ -f "$target/ngx_stream_module.so" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq nginx libnginx-mod-stream haproxy 2>/dev/null || { apt-get update -qq && apt-get download -qq nginx libnginx-mod-stream haproxy; }
apt-get install --simulate --no-install-recommends nginx haproxy | sed -n 's/^Inst \(lib[^ ]*\) .*/\1/p' | xargs -r apt-get download -qq
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
mkdir -p "$target"
find . -name 'lib*.so*' -exec cp -P {} "$target" \;
install -m 0755 usr/sbin/nginx usr/sbin/haproxy "$target"
install -m 0644 usr/lib/nginx/modules/ngx_stream_module.so "$target"
