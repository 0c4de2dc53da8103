#!/bin/sh
# Builds PgBouncer 1.24 from the source package of Debian 13 into .venv/lib/pgbouncer-current. Unlike Debian 12's PgBouncer
# (get_pgbouncer.sh), it tracks prepared statements. Needs a C compiler, make, patch and xz. apt's own sources stay as they are.
set -eu
target=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib/pgbouncer-current
[ -x "$target/pgbouncer" ] && exit 0
build=$(mktemp -d)
trap 'rm -rf "$build"' EXIT
chmod 0755 "$build"
cd "$build"

# shellcheck disable=SC2016 # apt expands $(REPO_URI)
find_mirror() { apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1; }
[ -n "$(find_mirror)" ] || apt-get update -qq
echo "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(find_mirror) trixie main" >sources.list
mkdir -p lists/partial
apt_on_trixie() {
  apt-get -qq -o Dir::Etc::SourceList="$build/sources.list" -o Dir::Etc::SourceParts=- \
    -o Dir::State::Lists="$build/lists" -o Dir::Cache="$build" "$@"
}
apt_on_trixie update
apt_on_trixie source --download-only pgbouncer >/dev/null
# If the download fails, apt's package lists may be outdated, so update them and retry.
apt-get download -qq libevent-dev 2>/dev/null || { apt-get update -qq && apt-get download -qq libevent-dev; }
dpkg-deb --extract libevent-dev_*.deb libevent

mkdir source
cd source
tar -xf ../pgbouncer_*.orig.tar.gz --strip-components 1
tar -xf ../pgbouncer_*.debian.tar.xz
while read -r name; do patch --quiet --strip 1 --input "debian/patches/$name"; done <debian/patches/series
# libevent is linked statically, so the program needs no library beside it.
./configure --quiet --without-openssl --without-cares CFLAGS=-O2 \
  LIBEVENT_CFLAGS="-I$build/libevent/usr/include" LIBEVENT_LIBS="$(find "$build/libevent" -name libevent.a)"
make --quiet pgbouncer >/dev/null
install -D -s -m 0755 pgbouncer "$target/pgbouncer"
