#!/bin/sh
# Installs RabbitMQ and Erlang into .venv/rabbitmq, for tests/contrib. It uses RabbitMQ 3.13 from conda-forge if micromamba, mamba
# or conda is available. Otherwise it unpacks Debian's packages, because installing them would start a server.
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
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq rabbitmq-server 2>/dev/null || { apt-get update -qq && apt-get download -qq rabbitmq-server; }
# shellcheck disable=SC2046 # word splitting of the package names is intended
apt-get download -qq $(apt-cache depends --recurse --important rabbitmq-server | grep '^erlang-' | grep -v hipe)
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
rm -rf "$prefix"
mkdir -p "$prefix/lib"
mv usr/lib/erlang "$prefix/lib/erlang"
sed -i "s|/usr/lib/erlang|$prefix/lib/erlang|" "$prefix"/lib/erlang/bin/erl "$prefix"/lib/erlang/erts-*/bin/erl
mv usr/lib/rabbitmq/lib/rabbitmq_server-* "$prefix/lib/rabbitmq"
touch "$prefix/installed"
