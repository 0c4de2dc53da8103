#!/bin/sh
# Extracts prometheus and promtool from Debian's package into .venv/bin, for tests/project/deploy. The package is not installed,
# because that would start a server.
set -eu
bin=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/bin
is_present() { [ -x "$bin/$1" ] || command -v "$1" >/dev/null; }
is_present promtool && is_present prometheus && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq prometheus 2>/dev/null || { apt-get update -qq && apt-get download -qq prometheus; }
dpkg-deb --extract prometheus_*.deb .
install -m 0755 usr/bin/promtool usr/bin/prometheus "$bin"
