#!/bin/sh
# Usage: audit.sh PIP_AUDIT REQUIREMENTS
# Reports known vulnerabilities in the pinned dependencies. The exit code is 0 if there are none, 1 if there are some or a lookup
# failed, and 3 if the package index serves no vulnerability data.
set -eu
pip_audit=$1 requirements=$2
known=$(mktemp)
trap 'rm -f "$known"' EXIT
# First audit a release with well-known vulnerabilities (CVE-2019-10906). If it passes, the index has no vulnerability data.
echo 'jinja2==2.10' >"$known"
if "$pip_audit" --requirement "$known" --no-deps --disable-pip --progress-spinner off >/dev/null 2>&1; then
  echo "audit: inconclusive: this package index has no vulnerability data, not even for jinja2 2.10" >&2
  exit 3
fi
exec "$pip_audit" --requirement "$requirements" --no-deps --disable-pip --strict --progress-spinner off
