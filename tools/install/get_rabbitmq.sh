#!/bin/sh
# Installs the RabbitMQ that tests/contrib starts, with its Erlang, into .venv/rabbitmq: 3.13 from conda-forge or, without micromamba,
# mamba or conda, the files of Debian's packages. Installing those packages would start a server.
set -eu
cd "$(dirname "$0")/../.."
prefix=$(cd "${VENV:-.venv}" && pwd)/rabbitmq
[ -e "$prefix/installed" ] && exit 0

for conda in micromamba mamba conda; do
  command -v "$conda" >/dev/null || continue
  rm -rf "$prefix"
  # The tests need a version that drops messages with copied x-death headers.
  "$conda" create --yes --quiet --prefix "$prefix" --channel conda-forge --override-channels rabbitmq-server=3.13 >/dev/null || continue
  touch "$prefix/installed"
  exit 0
done

command -v apt-get >/dev/null || { echo "cannot install RabbitMQ: install micromamba, mamba or conda first" >&2; exit 1; }
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
# The list of packages may be missing or old.
apt-get download -qq rabbitmq-server 2>/dev/null || { apt-get update -qq && apt-get download -qq rabbitmq-server; }
# shellcheck disable=SC2046 # a list of names
apt-get download -qq $(apt-cache depends --recurse --important rabbitmq-server | grep '^erlang-' | grep -v hipe)
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
rm -rf "$prefix"
mkdir -p "$prefix/lib"
mv usr/lib/erlang "$prefix/lib/erlang"
sed -i "s|/usr/lib/erlang|$prefix/lib/erlang|" "$prefix"/lib/erlang/bin/erl "$prefix"/lib/erlang/erts-*/bin/erl
mv usr/lib/rabbitmq/lib/rabbitmq_server-* "$prefix/lib/rabbitmq"
touch "$prefix/installed"
