#!/bin/sh
# Installs the two servers that the MySQL tests start: conda-forge's MySQL into .venv/lib/mysql, and Debian's MariaDB with Galera into
# .venv/lib/mariadb. MariaDB is only unpacked, because its package would start a server.
set -eu
lib=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}/lib
if [ ! -x "$lib/mariadb/sbin/mariadbd" ]; then
  packages=$(mktemp -d)
  trap 'rm -rf "$packages"' EXIT
  cd "$packages"
  wanted="mariadb-server-core mariadb-client-core mariadb-client galera-4"
  # If the download fails, apt's package lists may be missing or outdated, so update them and retry.
  # shellcheck disable=SC2086 # word splitting of the package names is intended
  apt-get download -qq $wanted 2>/dev/null || { apt-get update -qq && apt-get download -qq $wanted; }
  # shellcheck disable=SC2086
  apt-get install --simulate --no-install-recommends $wanted | sed -n 's/^Inst \(lib[^ ]*\) .*/\1/p' | xargs -r apt-get download -qq
  for each in ./*.deb; do dpkg-deb --extract "$each" .; done
  mkdir -p "$lib/mariadb/lib"
  find usr/lib -name 'lib*.so*' -exec cp -L {} "$lib/mariadb/lib" \;
  cp -R usr/bin usr/share usr/sbin "$lib/mariadb"
fi
if [ ! -x "$lib/mysql/bin/mysqld" ]; then
  conda=$(command -v micromamba || command -v mamba || command -v conda) || { echo "MySQL needs micromamba, mamba or conda" >&2; exit 1; }
  "$conda" create --yes --quiet --prefix "$lib/mysql" --channel conda-forge --override-channels mysql-server mysql-client >/dev/null
fi
