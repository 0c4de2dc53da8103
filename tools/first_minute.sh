#!/usr/bin/env bash
# Times a new user's first steps: install into a new environment, start a cluster, acquire a lock, and run the demo in an empty
# folder. Prints one line for each step, and exits with a non-zero code if a step fails.
#
#   tools/first_minute.sh [clone|wheel|sdist|git]...      the installation methods to test; the default is wheel
#
# As root, the cluster runs in its own network namespace, so that its ports are free. All files go into a temporary folder.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
python=${PYTHON:-python3}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1

# A script with the steps after the installation. Its arguments are the path of `holdfast` and an empty folder.
cat > "$work/steps" <<'STEPS'
set -euo pipefail
say() { printf '  %-34s %6.1f s  %s\n' "$1" "$(echo "$EPOCHREALTIME - $began" | bc)" "${2:-}"; }
holdfast=$1; cd "$2"
began=$EPOCHREALTIME
"$holdfast" up > ../up.log 2>&1 & up=$!
for _ in $(seq 600); do grep -q '^ready' ../up.log && break; kill -0 $up || { cat ../up.log; exit 1; }; sleep 0.05; done
say "holdfast up, until it is ready"
began=$EPOCHREALTIME
output=$("$holdfast" lock first -- echo "I hold the lock")
[ "$output" = "I hold the lock" ]
say "the first lock"
kill -INT $up; wait $up
began=$EPOCHREALTIME
"$holdfast" demo > ../demo.log 2>&1 || { tail -30 ../demo.log; exit 1; }
say "holdfast demo"
STEPS

run_isolated() {
  if [ "$(id -u)" = 0 ] && unshare --net true 2>/dev/null; then
    unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
  else "$@"; fi
}

for way in "${@:-wheel}"; do
  here=$work/$way; mkdir -p "$here/empty"
  extras='[server,ledger]'
  case $way in
    clone) git clone --quiet "$root" "$here/clone" ;;
    wheel) "$python" -m pip wheel --quiet --no-deps --wheel-dir "$here" "$root"; what=$(echo "$here"/*.whl)$extras ;;
    sdist) "$python" -m venv "$here/build"; "$here/build/bin/pip" install --quiet build
           "$here/build/bin/python" -m build --sdist --outdir "$here" "$root" > "$here/log" 2>&1 || { cat "$here/log"; exit 1; }
           what=$(echo "$here"/*.tar.gz)$extras ;;
    git) what="holdfast-locks$extras @ git+file://localhost$root" ;;
    *) echo "unknown installation method '$way'; use clone, wheel, sdist or git" >&2; exit 2 ;;
  esac
  echo "$way:"
  began=$EPOCHREALTIME
  if [ "$way" = clone ]; then
    make --silent --directory "$here/clone" install PYTHON="$python" > /dev/null; venv=$here/clone/.venv
  else
    venv=$here/venv; "$python" -m venv "$venv"; "$venv/bin/pip" install --quiet "$what"
  fi
  printf '  %-34s %6.1f s  %s MB\n' "install" "$(echo "$EPOCHREALTIME - $began" | bc)" "$(du -sm "$venv" | cut -f1)"
  run_isolated bash "$work/steps" "$venv/bin/holdfast" "$here/empty"
done
