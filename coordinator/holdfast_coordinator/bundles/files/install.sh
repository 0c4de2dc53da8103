#!/bin/sh
# Installs the node of this bundle and starts it, or reloads it if it is installed. Run it as root; a second run changes nothing.
#
#   sh install.sh [--restore FILE] [--root FOLDER] [--replace]
#
#   --restore FILE  first restore the node from this backup, the same on every machine; a directory with data is never replaced.
#                   FILE may be - for standard input, or --without-backup
#   --root FOLDER   only write the files, below FOLDER (default: DESTDIR); no user, program or service is set up
#   --replace       also replace files that were edited on this machine, or that came from a newer bundle; keeps numbered copies
#
# A file that was edited on this machine stays, unless the bundle has changed it too: then nothing is installed. Another
# cluster secret is never replaced, and the incarnation is never lowered.
set -eu
umask 022

fail() { printf 'install.sh: %s\n' "$1" >&2; exit "${2:-1}"; }
warn() { printf 'install.sh: warning: %s\n' "$1" >&2; }

root=${DESTDIR:-} replace= restore=
while [ $# -gt 0 ]; do
  case $1 in
    --root) [ -n "${2:-}" ] || fail "--root needs a folder" 2; root=$2; shift ;;
    --root=?*) root=${1#*=} ;;
    --restore) [ -n "${2:-}" ] || fail "--restore needs a backup file, - or --without-backup" 2; restore=$2; shift ;;
    --restore=?*) restore=${1#*=} ;;
    --replace) replace=yes ;;
    -h | --help) sed -n '2,12s/^# \{0,1\}//p' "$0"; exit ;;
    *) fail "unknown argument '$1'; the options are --restore FILE, --root FOLDER and --replace" 2 ;;
  esac
  shift
done
case $root in /* | '') ;; *) root=$PWD/$root ;; esac
case $restore in
  '' | - | --without-backup) ;;
  *)
    case $restore in /*) ;; *) restore=$PWD/$restore ;; esac
    [ -r "$restore" ] || fail "the backup $restore is missing or cannot be read"
    [ ! -d "$restore" ] || fail "$restore is a folder; name one backup. To make one from a data directory: holdfast backup --data-dir FOLDER FILE"
    ;;
esac

CDPATH='' cd -- "$(dirname -- "$0")"
etc=$root/etc/holdfast
records=$etc/.installed   # for each file, its checksum as `holdfast init` wrote it
program=/opt/holdfast/bin/holdfast
python=/opt/holdfast/bin/python
[ -z "$root" ] || python=${PYTHON:-python3}

# The manifest has a line "NODE TIME BASE", and then a line "CHECKSUM FILE" for each file. BASE is the checksum of the operator's
# cluster.yml before any node was added to it: a machine that has that file loses no edit.
[ -r manifest ] || fail "$PWD/manifest cannot be read; copy the whole bundle, and run this as root"
read -r node issued_at base < manifest
files=$(sed '1d; s/.* //' manifest)

target_of() {
  case $1 in
    *.service | *.timer) printf '%s\n' "$root/etc/systemd/system/$1" ;;
    *.sysusers) printf '%s\n' "$root/etc/sysusers.d/holdfast.conf" ;;
    *) printf '%s\n' "$etc/$1" ;;
  esac
}
# A restore sets the incarnation in the machine's cluster.yml. That is no edit, so checksums leave it out; those of release 0.2.0 did not.
without_incarnation() { awk '!/^incarnation:/' "$1"; }
incarnation_of() { if [ -f "$1" ]; then awk -F : '/^incarnation:/ { found = $2 } END { print found + 0 }' "$1"; else echo 0; fi; }
checksum_of() { without_incarnation "$1" | sha256sum | cut -d ' ' -f 1; }
has_checksum() { [ "$(checksum_of "$1")" = "$2" ] || [ "$(sha256sum < "$1")" = "$2  -" ]; }
issued_checksum_of() { awk -v file="$1" 'NR > 1 && $2 == file { print $1 }' manifest; }
record_of() { if [ -f "$records/${1##*/}" ]; then cat "$records/${1##*/}"; fi; }

# Prints what becomes of a file: same, write, keep, conflict, or leave for holdfast.env, which is written only once.
decide() {
  target=$(target_of "$1") record=$(record_of "$1")
  if [ "$1" = holdfast.env ] && { [ -e "$target" ] || [ -n "$record" ]; }; then echo leave
  elif [ ! -e "$target" ]; then echo write
  elif has_checksum "$target" "$(checksum_of "$1")"; then echo same
  elif has_checksum "$target" "$record"; then echo write
  elif has_checksum "$1" "$record"; then echo keep
  elif has_checksum "$target" "$base"; then echo write
  else echo conflict
  fi
}

protect() {
  case $1 in
    cluster.secret | backup.* | holdfast.env) mode=600 owner=root:root ;;
    cluster.yml) mode=640 owner=root:holdfast ;;
    *.key) mode=600 owner=holdfast:holdfast ;;
    *) mode=644 owner=root:root ;;
  esac
  [ -n "$root" ] || chown "$owner" "$2"
  chmod "$mode" "$2"
}

# Replaces the machine's copy of the file $1 with the content of $2.
write_file() {
  target=$(target_of "$1")
  rm -f "$target.new"
  (
    umask 077
    if [ "$1" = cluster.yml ] && [ "$(incarnation_of "$2")" != "$incarnation" ]; then
      without_incarnation "$2"
      echo "incarnation: $incarnation"
    elif [ "$1" = holdfast.env ]; then
      sed '/^# --bootstrap creates/d; /^# so that a cluster that has lost/d; s/--bootstrap//g' "$2"
    else
      cat "$2"
    fi > "$target.new"
  )
  protect "$1" "$target.new"
  sync "$target.new"
  mv -f "$target.new" "$target"
  printf 'wrote %s\n' "$target"
}

install_program() {
  set -- ./holdfast_locks-*.whl
  [ -f "$1" ] || fail "$program is missing, and the bundle has no wheel. Build one in a clone (pip wheel --no-deps .), copy it to $PWD, and run this again"
  [ $# = 1 ] || fail "$PWD has several wheels of Holdfast; keep one"
  wheel=$1
  set -- ./*.whl
  if [ $# = 1 ]; then needs="a package index"; set --
  else needs="all wheels for this machine in $PWD"; set -- --no-index --find-links .
  fi
  echo "installing $wheel into /opt/holdfast"
  "${PYTHON:-python3}" -m venv /opt/holdfast &&
    "$python" -m pip install --quiet --disable-pip-version-check --constraint constraints.txt "$@" "$wheel[server]" ||
    fail "the program was not installed; it needs $needs, and Python 3.11 or later with venv (PYTHON=... chooses one)"
}

is_program_current() { "$python" -I -c 'import holdfast_coordinator.cli.machine_restore' 2> /dev/null; }

restore_node() {
  is_program_current || fail "--restore needs Holdfast 0.3.0 or later in $python; see docs/operations/upgrading.md (with --root, PYTHON=... chooses one)"
  config=$PWD/cluster.yml
  [ "$(decide cluster.yml)" != keep ] || config=$etc/cluster.yml
  set -- "$node" "$root" "$config" "$incarnation"
  [ "$restore" = --without-backup ] || set -- "$@" "$restore"
  incarnation=$("$python" -I -m holdfast_coordinator.cli.machine_restore -- "$@") ||
    fail "$node was not restored; its data and configuration are unchanged"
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
      write_file "$1" "$1"
      ;;
  esac
  (umask 077 && issued_checksum_of "$1" > "$records/${1##*/}")
}

# Every check comes before the first change.
[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "this needs root; run it with sudo, or pass --root FOLDER"
for file in $files constraints.txt; do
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
  [ "${version:-0}" -ge 251 ] || fail "the unit needs systemd 251 or later (found: ${version:-none}). Without it, run: holdfast serve --node $node --config $PWD/cluster.yml"
  [ -x "$program" ] || install_program < /dev/null
  mkdir -p /usr/local/bin
  [ -e /usr/local/bin/holdfast ] || ln -sf "$program" /usr/local/bin/holdfast
  [ /usr/local/bin/holdfast -ef "$program" ] || warn "/usr/local/bin/holdfast is another program, and was kept; the node's is $program"
  systemd-sysusers - < holdfast.sysusers
fi

issued_incarnation=$(incarnation_of cluster.yml) incarnation=$(incarnation_of "$etc/cluster.yml")
[ "$incarnation" -ge "$issued_incarnation" ] || incarnation=$issued_incarnation
[ -z "$restore" ] || restore_node

mkdir -p "$records"
for file in $files; do install_file "$file"; done
[ "$(incarnation_of "$etc/cluster.yml")" = "$incarnation" ] || write_file cluster.yml "$etc/cluster.yml"
if grep -qs -e --bootstrap "$etc/holdfast.env"; then
  write_file holdfast.env "$etc/holdfast.env"
  echo "removed --bootstrap from that file: after a loss of the data, it would start an empty cluster"
fi
if grep -rls '^[^#]*--bootstrap' "$root"/etc/systemd/system/holdfast@* >&2; then
  warn "remove --bootstrap from the files above: after a loss of the data, it would start an empty cluster"
fi
[ "$incarnation" = "$issued_incarnation" ] ||
  warn "write 'incarnation: $incarnation' into the operator's cluster.yml once all nodes run, and run: holdfast init --renew. A new machine cannot join without it"
grep -q '^ *HOLDFAST_BACKUP_PIPE=.' "$etc/backup.env" ||
  warn "backups stay on this machine, and would be lost with it; name a command for their upload in the operator's backup.env"
echo "$issued_at" > "$records/time"
if [ -n "$root" ]; then
  printf 'the files of %s are below %s; nothing was started\n' "$node" "$root"
  exit
fi

sync "$etc"
HOLDFAST_SECRET_FILE=$etc/cluster.secret "$program" config check "$etc/cluster.yml" > /dev/null ||
  fail "$node was not started or reloaded; correct the error above, and run this again"
systemctl daemon-reload
[ -z "$restore" ] || systemctl stop holdfast-backup.timer   # so that the restored cluster is backed up soon
systemctl --quiet enable --now holdfast-backup.timer || warn "no backups are scheduled on this machine"
is_program_current || warn "scheduled backups fail until $program is upgraded; see docs/operations/upgrading.md"
if [ -n "$restore" ] || ! systemctl --quiet is-enabled "holdfast@$node"; then
  if ! systemctl start "holdfast@$node"; then
    systemctl stop "holdfast@$node"
    fail "$node did not start. Is this its machine? See: journalctl -u holdfast@$node"
  fi
  systemctl --quiet enable "holdfast@$node"
  if [ -n "$restore" ]; then
    echo "$node is running. The cluster serves when every machine is restored from the same source. Then run: holdfast doctor"
  else
    echo "$node is running. If it has no data yet, it waits for one of these steps:"
    echo "  a new cluster, once all its nodes run:  . operator/env.sh && holdfast found"
    echo "  a machine for a cluster that serves:    holdfast replace-node $node, or for an added node: holdfast members apply"
    echo "  a cluster that has lost its data:       sh install.sh --restore FILE, on every machine"
  fi
elif systemctl --quiet is-active "holdfast@$node"; then
  systemctl reload "holdfast@$node"
  echo "$node was told to reload. To see whether all nodes have applied their files, run: holdfast doctor"
else
  echo "$node is installed, but stopped. Start it with: systemctl start holdfast@$node"
fi
