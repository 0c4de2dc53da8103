#!/bin/sh
# Puts OpenAPI Generator into .venv/lib/openapi-generator, for `make generated-clients`. Its jar includes Jackson, and Debian has
# the two other libraries that the generated Java client imports.
set -eu
version=7.26.0
venv=$(cd "$(dirname "$0")/../.." && pwd)/${VENV:-.venv}
target=$venv/lib/openapi-generator
[ -f "$target/$version" ] && exit 0
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
cd "$packages"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --target . "openapi-generator-cli==$version"
set -- libhttpmime-java libgeronimo-annotation-1.3-spec-java
# If the download fails, apt's package lists may be missing or outdated, so update them and retry.
apt-get download -qq "$@" 2>/dev/null || { apt-get update -qq && apt-get download -qq "$@"; }
for each in ./*.deb; do dpkg-deb --extract "$each" .; done
mkdir -p "$target"
cp -L openapi_generator_cli/openapi-generator.jar usr/share/java/httpmime.jar usr/share/java/geronimo-annotation-1.3-spec.jar "$target"
touch "$target/$version"
