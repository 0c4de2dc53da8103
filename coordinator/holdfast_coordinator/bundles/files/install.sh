#!/bin/sh
# Installs, renews, upgrades or repairs the node of this bundle. Run it as root, on one machine after the other.
# Taking the leader last (`holdfast status` names it) saves a change of leader in an upgrade.
# A second run changes nothing, and finishes one that was interrupted.
#
#   sh install.sh [--restore FILE] [--root FOLDER] [--replace] [--downgrade] [--allow-outage]
#
#   --restore FILE  first restore the node from this backup, the same on every machine; a directory with data is never replaced.
#                   FILE may be - for standard input, or --without-backup. Nodes that wait with an empty directory may keep running
#   --root FOLDER   only write the files, below FOLDER (default: DESTDIR); no user, program or service is set up
#   --replace       also replace files that were edited on this machine, or that came from a newer bundle; keeps numbered copies
#   --downgrade     install the bundle's release even if the machine has a newer one
#   --allow-outage  restart the node for another release even if the other nodes keep no quorum without it
#
# An older release is upgraded only after `holdfast init --wheel`, for --restore, or if the node cannot run otherwise.
# A new release is first tried beside the running one, and a failure there changes nothing. Leave room for three releases of about
# 130 MB in /opt/holdfast. After a change of release, the script restarts the node, and waits up to 10 minutes until it is ready.
# A node that you have stopped stays stopped.
#
# The script asks the nodes with the token of the backups. If they require client certificates, or have another authority, set
# HOLDFAST_CERTIFICATE_FILE, HOLDFAST_KEY_FILE or HOLDFAST_CA_FILE in backup.env.
#
# To put a node in the place of another, first disable the other's unit, and move its data directory away. To undo a restore of
# one machine, stop its node, move its data directory and /etc/holdfast/cluster.yml away, run this script, and replace the node.
#
# A new release gets the Python of the installed one if that is suitable, or else python3.14. PYTHON=... chooses another.
# The node's environment links to that Python. The sandbox hides home directories, where pyenv, uv and conda install by default.
#
# After `holdfast init --wheel`, another build of the same release is replaced, as is one from pip, and an edited file counts as
# damage. An older bundle repairs nothing. The files of the last release stay in /opt/holdfast/previous, for reference only.
#
# A file that was edited on this machine stays, unless the bundle has changed it too: then nothing is installed. Another
# cluster secret is never replaced, even if only its encoding differs, and the incarnation is never lowered.
set -eu
umask 022

fail() { printf 'install.sh: %s\n' "$1" >&2; exit "${2:-1}"; }
# A closed terminal or pipe must not end the script halfway, such as between a certificate and its key.
say() { printf '%s\n' "$1" 2> /dev/null || true; }
warn() { say "install.sh: warning: $1" >&2; }

root=${DESTDIR:-} replace= restore= downgrade= allow_outage= lacks_user=
while [ $# -gt 0 ]; do
  case $1 in
    --root) [ -n "${2:-}" ] || fail "--root needs a folder" 2; root=$2; shift ;;
    --root=?*) root=${1#*=} ;;
    --restore) [ -n "${2:-}" ] || fail "--restore needs a backup file, - or --without-backup" 2; restore=$2; shift ;;
    --restore=?*) restore=${1#*=} ;;
    --replace) replace=yes ;;
    --downgrade) downgrade=yes ;;
    --allow-outage) allow_outage=yes ;;
    -h | --help) sed -n '2,/^set /s/^# \{0,1\}//p' "$0"; exit ;;
    *) fail "unknown argument '$1'; the options are --restore FILE, --root FOLDER, --replace, --downgrade and --allow-outage" 2 ;;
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
prefix=/opt/holdfast
program=$prefix/bin/holdfast

# The manifest has a line "NODE TIME BASE WHEEL", and then a line "CHECKSUM FILE" for each file. BASE is the checksum of the
# operator's cluster.yml before any node was added to it: a machine that has that file loses no edit. WHEEL is "given" if
# `holdfast init` got --wheel, and otherwise "inherited".
[ -r manifest ] || fail "$PWD/manifest cannot be read; copy the whole bundle, and run this as root"
read -r node issued_at base wheel_origin < manifest
files=$(sed '1d; s/.* //' manifest)
for file in $files constraints.txt installer/files.sh installer/releases.sh installer/service.sh installer/trial.sh \
  installer/ask_cluster.py installer/check_addresses.py installer/check_release.py; do
  [ -s "$file" ] || fail "$PWD/$file is missing or empty; copy the whole bundle"
done
. ./installer/files.sh
. ./installer/releases.sh
. ./installer/service.sh
. ./installer/trial.sh

has_bundle_support() { "$python" -I -c 'import holdfast_coordinator.cli.machine_restore' 2> /dev/null; }

restore_node() {
  has_bundle_support || fail "--restore needs Holdfast $OLDEST_RELEASE or later in $python (with --root, PYTHON=... chooses one). To get it, $WHEEL_REMEDY"
  set -- "$node" "$root" "$(source_of cluster.yml)" "$incarnation"
  [ "$restore" = --without-backup ] || set -- "$@" "$restore"
  incarnation=$("$python" -I -m holdfast_coordinator.cli.machine_restore -- "$@") ||
    fail "$node was not restored; its data and configuration are unchanged. If the error above asks for a newer version, $WHEEL_REMEDY"
}

[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "this needs root; run it with sudo, or pass --root FOLDER"
if [ -e "$etc/cluster.secret" ] && ! cmp -s cluster.secret "$etc/cluster.secret"; then
  fail "$etc/cluster.secret is another secret, so nothing was installed. If you have rotated it, copy it into the operator's bundle and run: holdfast init --renew. If it belongs to a cluster that is gone, move $etc and /var/lib/holdfast away"
fi
[ -n "$replace" ] || refuse_conflicts
issued_incarnation=$(incarnation_of cluster.yml)
incarnation=$(incarnation_of "$etc/cluster.yml")
[ "$incarnation" -ge "$issued_incarnation" ] || incarnation=$issued_incarnation

if [ -n "$root" ]; then
  python=${PYTHON:-python3}
  [ -z "$restore" ] || restore_node
  install_files
  say "the files of $node are below $root; nothing was started"
  exit
fi

require_systemd
exec 9> /run/holdfast-install.lock
flock --nonblock 9 || fail "another install.sh is running on this machine; try again when it has finished"
trap 'remove_trial; remove_unused_releases' EXIT
trap 'exit 1' HUP INT PIPE TERM

# First prepare and check. A failure here leaves the node, its files and its release as they were.
id holdfast > /dev/null 2>&1 || lacks_user=yes
set_up_trial
prepare_release < /dev/null   # standard input may be the backup
check_addresses

# Only the right machine gets the users. If the trial has had to do without them, it is repeated.
systemd-sysusers - < holdfast.sysusers
if [ -n "$lacks_user" ]; then
  lacks_user=
  set_up_trial
  check_interpreter
  check_new_release
fi
check_configuration
if [ -z "$restore" ]; then
  check_format_level
  check_peers
else
  # A bare machine gets the command at once, because the remedy for a refused restore may need it.
  if [ "$change" = install ]; then switch_release; link_command; fi
  restore_node
fi
plan_service_action

# Then change the machine. A lost connection or Ctrl-C must not end this between the node's stop and its start.
trap '' HUP INT PIPE TERM
[ -z "$is_first_start" ] || install -D /dev/null "$pending_start"
install_files
sync "$etc"
systemctl daemon-reload
[ "$action" != restart ] || stop_for_restart
[ -z "$new_release" ] || switch_release
apply_service_action
link_command
schedule_backups
trap 'exit 1' HUP INT PIPE TERM

[ -z "$new_release" ] || report_release
report_service_action
