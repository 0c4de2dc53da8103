#!/bin/sh
# Installs the node of this bundle and starts it, or reloads it if it is installed. Run it as root; a second run changes nothing.
#
#   sh install.sh [--root FOLDER] [--replace]
#
#   --root FOLDER   only write the files, below FOLDER (default: DESTDIR); no user, program or service is set up
#   --replace       also replace files that were edited on this machine, or that came from a newer bundle; keeps numbered copies
#
# A file that was edited on this machine stays, unless the bundle has changed it too: then nothing is installed. Another
# cluster secret is never replaced.
set -eu
umask 022

fail() { printf 'install.sh: %s\n' "$1" >&2; exit "${2:-1}"; }

root=${DESTDIR:-} replace=
while [ $# -gt 0 ]; do
  case $1 in
    --root) [ -n "${2:-}" ] || fail "--root needs a folder" 2; root=$2; shift ;;
    --root=?*) root=${1#*=} ;;
    --replace) replace=yes ;;
    -h | --help) sed -n '2,10s/^# \{0,1\}//p' "$0"; exit ;;
    *) fail "unknown argument '$1'; the options are --root FOLDER and --replace" 2 ;;
  esac
  shift
done
case $root in /* | '') ;; *) root=$PWD/$root ;; esac

CDPATH='' cd -- "$(dirname -- "$0")"
etc=$root/etc/holdfast
records=$etc/.installed   # for each file, its checksum as `holdfast init` wrote it
program=/opt/holdfast/bin/holdfast

# The manifest has a line "NODE TIME BASE", and then a line "CHECKSUM FILE" for each file. BASE is the checksum of the operator's
# cluster.yml before any node was added to it: a machine that has that file loses no edit.
[ -r manifest ] || fail "$PWD/manifest cannot be read; copy the whole bundle, and run this as root"
read -r node issued_at base < manifest
files=$(sed '1d; s/.* //' manifest)

target_of() {
  case $1 in
    *.service) printf '%s\n' "$root/etc/systemd/system/$1" ;;
    *.sysusers) printf '%s\n' "$root/etc/sysusers.d/holdfast.conf" ;;
    *) printf '%s\n' "$etc/$1" ;;
  esac
}
checksum_of() { sha256sum < "$1" | cut -d ' ' -f 1; }
issued_checksum_of() { awk -v file="$1" 'NR > 1 && $2 == file { print $1 }' manifest; }
record_of() { if [ -f "$records/${1##*/}" ]; then cat "$records/${1##*/}"; fi; }

# Prints what becomes of a file: same, write, keep, conflict, or leave for holdfast.env, which is written only once.
decide() {
  target=$(target_of "$1") record=$(record_of "$1")
  if [ "$1" = holdfast.env ] && { [ -e "$target" ] || [ -n "$record" ]; }; then echo leave
  elif [ ! -e "$target" ]; then echo write
  elif cmp -s "$1" "$target"; then echo same
  elif [ "$(checksum_of "$target")" = "$record" ]; then echo write
  elif [ "$(checksum_of "$1")" = "$record" ]; then echo keep
  elif [ "$(checksum_of "$target")" = "$base" ]; then echo write
  else echo conflict
  fi
}

protect() {
  case $1 in
    cluster.secret) mode=600 owner=root:root ;;
    cluster.yml) mode=640 owner=root:holdfast ;;
    *.key) mode=600 owner=holdfast:holdfast ;;
    *) mode=644 owner=root:root ;;
  esac
  [ -n "$root" ] || chown "$owner" "$2"
  chmod "$mode" "$2"
}

install_file() {
  decision=$(decide "$1") target=$(target_of "$1")
  case $decision in
    leave) ;;
    same) protect "$1" "$target" ;;
    keep) printf 'kept %s, which was edited on this machine\n' "$target" ;;
    *)
      mkdir -p "${target%/*}"
      if [ "$decision" = conflict ]; then
        number=1
        while [ -e "$target.~$number~" ]; do number=$((number + 1)); done
        cp -p "$target" "$target.~$number~"
        printf 'saved the former file as %s\n' "$target.~$number~"
      fi
      rm -f "$target.new"
      (umask 077 && cat "$1" > "$target.new")
      protect "$1" "$target.new"
      mv -f "$target.new" "$target"
      printf 'wrote %s\n' "$target"
      ;;
  esac
  (umask 077 && issued_checksum_of "$1" > "$records/${1##*/}")
}

# Every check comes before the first change.
[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "this needs root; run it with sudo, or pass --root FOLDER"
for file in $files; do
  [ -s "$file" ] || fail "$PWD/$file is missing or empty; copy the whole bundle"
done
if [ -e "$etc/cluster.secret" ] && ! cmp -s cluster.secret "$etc/cluster.secret"; then
  fail "$etc/cluster.secret is another secret, so nothing was installed. If you have rotated it, copy it into the operator's bundle and run: holdfast init --renew. If it belongs to a cluster that is gone, move $etc and /var/lib/holdfast away"
fi
if [ -z "$replace" ]; then
  installed_at=$(record_of time)
  [ "${installed_at:-0}" -le "$issued_at" ] || fail "a newer bundle is installed, so nothing was changed; use the newest, or pass --replace"
  for file in $files; do
    [ "$(decide "$file")" != conflict ] ||
      fail "$(target_of "$file") was edited on this machine and differs from $PWD/$file, so nothing was installed. Copy your edits into the bundle's file and pass --replace; make those of cluster.yml in the operator's copy too"
  done
fi
if [ -z "$root" ]; then
  version=$(systemctl --version 2> /dev/null | sed -n '1s/^systemd \([0-9]*\).*/\1/p')
  [ "${version:-0}" -ge 251 ] || fail "the unit needs systemd 251 or later (found: ${version:-none}). Without it, run: holdfast serve --node $node --bootstrap --config $PWD/cluster.yml"
  if [ ! -x "$program" ]; then
    set -- ./holdfast_locks-*.whl
    [ -f "$1" ] || fail "$program is missing, and the bundle has no wheel. Build one in a clone (pip wheel --no-deps .), copy it to $PWD, and run this again"
    echo "installing $1 into /opt/holdfast"
    "${PYTHON:-python3}" -m venv /opt/holdfast && /opt/holdfast/bin/pip install --quiet "$1[server]" ||
      fail "the program was not installed; it needs a package index, and Python 3.11 or later with venv (PYTHON=... chooses one)"
  fi
  systemd-sysusers - < holdfast.sysusers
fi

mkdir -p "$records"
for file in $files; do install_file "$file"; done
echo "$issued_at" > "$records/time"
if [ -n "$root" ]; then
  printf 'the files of %s are below %s; nothing was started\n' "$node" "$root"
  exit
fi

sync "$etc"
HOLDFAST_SECRET_FILE=$etc/cluster.secret "$program" config check "$etc/cluster.yml" > /dev/null ||
  fail "$node was not started or reloaded; correct the error above, and run this again"
systemctl daemon-reload
if ! systemctl --quiet is-enabled "holdfast@$node"; then
  if ! systemctl start "holdfast@$node"; then
    systemctl stop "holdfast@$node"
    fail "$node did not start. Is this its machine? See: journalctl -u holdfast@$node"
  fi
  systemctl --quiet enable "holdfast@$node"
  echo "$node is running. When all nodes are, run: holdfast doctor"
elif systemctl --quiet is-active "holdfast@$node"; then
  systemctl reload "holdfast@$node"
  echo "$node was told to reload. To see whether all nodes have applied their files, run: holdfast doctor"
else
  echo "$node is installed, but stopped. Start it with: systemctl start holdfast@$node"
fi
