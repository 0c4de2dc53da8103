# A part of install.sh: tries a release and the node's future files the way that the service would use them, while the node runs on.
#
# A check as root would pass with files that the service cannot read, or that its sandbox hides. So the checks run in a temporary
# unit that has the user, the variables and the sandbox of the node's unit, on a copy of /etc/holdfast with the bundle's files.
# While $lacks_user is set, the user does not exist yet, and the unit runs as root without capabilities.

trial=$etc.trial   # beside the original, so that a path such as ../ssl/key.pem means the same
trial_unit=holdfast-trial@$node.service
trial_log=/run/holdfast-trial.log
USER_SETTINGS='User|Group|SupplementaryGroups|WorkingDirectory|StateDirectory\w*'
COPIED_SETTINGS='Environment\w*|\w+Credential\w*|\w*Capabilit\w+|NetworkNamespacePath'
COPIED_SETTINGS=$COPIED_SETTINGS'|NoNewPrivileges|Protect\w+|Private\w+|Restrict\w+|\w+Paths|SystemCall\w+|MemoryDenyWriteExecute'

list_other_nodes() {
  for record in "$records"/*-http.key; do
    other=$(basename "$record" -http.key)
    [ ! -f "$record" ] || [ "$other" = "$node" ] || echo "$other"
  done
}

write_trial_files() (
  mkdir "$trial"
  [ ! -d "$etc" ] || cp -a "$etc/." "$trial"
  if [ -L "$trial/tls" ]; then
    rm "$trial/tls"
    cp -aL "$etc/tls/." "$trial/tls"
  fi
  # The expired certificate of a second node on this machine must not prevent the renewal of this one.
  for other in $(list_other_nodes); do
    rm -f "$trial/tls/$other.pem" "$trial/tls/$other.key" "$trial/tls/$other-http.pem" "$trial/tls/$other-http.key"
  done
  original=$etc etc=$trial records=$trial/.installed
  mkdir -p "$records"
  for file in $files; do
    case $(target_of "$file") in "$trial"/*) install_file "$file" > /dev/null ;; esac
  done
  sed -i "s|\([[:space:]\"']\)$original/|\1$trial/|g; s|/run/credentials/holdfast@|/run/credentials/holdfast-trial@|g" "$trial/cluster.yml"
  install -m 644 installer/check_addresses.py installer/check_release.py "$trial"
)

print_trial_unit() {
  printf '%s\n' '[Unit]' 'Description=Trial of a Holdfast installation' StartLimitIntervalSec=0 '[Service]' Type=oneshot \
    TimeoutStartSec=300 "ExecStart=/bin/sh $trial/command" StandardOutput=null "StandardError=append:$trial_log"
  unit_file=/etc/systemd/system/$unit
  [ -f "$unit_file" ] || unit_file=$(source_of holdfast@.service)
  [ -f "$unit_file" ] || unit_file=holdfast@.service   # the machine's is masked
  settings=$COPIED_SETTINGS
  [ -n "$lacks_user" ] || settings="$USER_SETTINGS|$settings"
  # systemd knows of no drop-ins until the unit is installed.
  drop_ins=$(read_property DropInPaths)
  for file in "$unit_file" ${drop_ins:-/etc/systemd/system/holdfast@.service.d/*.conf /etc/systemd/system/$unit.d/*.conf}; do
    [ ! -f "$file" ] || sed -e :join -e '/^[^#].*\\$/ { N; s/\\\n/ /; b join; }' "$file"
    echo
  done | grep -E "^\s*($settings)\s*=" | sed "s|$etc/|$trial/|g"
}

# Creates the temporary unit, and prints the HOLDFAST_LISTEN that it gets.
load_trial_unit() {
  print_trial_unit > "/run/systemd/system/$trial_unit"
  systemctl daemon-reload
  output=$(run_as_service 'echo "listen=${HOLDFAST_LISTEN:-}" >&2' 2>&1) || return
  printf '%s\n' "$output" | sed -n 's/^listen=//p'
}

# Sets $listen to the node's HOLDFAST_LISTEN.
set_up_trial() {
  remove_trial
  write_trial_files
  listen=$(load_trial_unit) || fail "systemd cannot start a program with the settings of $unit, so nothing was changed. See: journalctl -u $trial_unit"
}

remove_trial() { rm -rf "$trial" "$trial_log" /run/systemd/system/holdfast-trial@*.service; }

# Runs the shell command $1 in the temporary unit, and passes on its standard error and whether it succeeded.
run_as_service() {
  printf '%s\n' "$1" > "$trial/command"
  (umask 077 && : > "$trial_log")
  trial_status=0
  systemctl start "$trial_unit" 2> /dev/null || trial_status=$?
  sed "s|^$trial/command: [a-z ]*1: ||; s|$trial/|$etc/|g" "$trial_log" >&2
  [ "$trial_status" = 0 ] || systemctl reset-failed "$trial_unit"
  return "$trial_status"
}

check_release() { run_as_service "$1/bin/python -I $trial/check_release.py $wheel_origin && $1/bin/holdfast --version"; }

# Writes the HOLDFAST_LISTEN of the node $1 into the trial's folder, if that node lives on this machine.
note_neighbour() (
  node=$1 unit=holdfast@$1.service trial_unit=holdfast-trial@$1.service pending_start=$records/$1.pending
  if lives_here 2> /dev/null && listen=$(load_trial_unit); then
    mkdir -p "$trial/neighbours"
    printf '%s\n' "$listen" > "$trial/neighbours/$node"
  fi
)

check_addresses() {
  check="$python -I $trial/check_addresses.py $node $trial"
  if lives_here 2> /dev/null; then
    check="$check $etc"
  else
    for other in $(list_other_nodes); do note_neighbour "$other"; done
  fi
  run_as_service "$check" || fail "$node cannot listen on this machine (see above), so nothing was changed. Is this its machine?"
}

check_configuration() {
  check="${python%/*}/holdfast config check $trial/cluster.yml"
  if run_as_service "$check"; then return; fi
  # A node that is only reloaded runs on, whatever the files are. So a doubt about their permissions blocks no renewal.
  if [ "$(choose_action)" = reload ] && HOLDFAST_SECRET_FILE=$trial/cluster.secret $check > /dev/null 2>&1; then
    warn "the error above occurs only as the service's user or in its sandbox; $node may fail at its next start"
    return
  fi
  fail "$node would not start with Holdfast $version and the files of this bundle, so nothing was changed. Correct the error above; the settings are those of $(source_of cluster.yml)"
}

ask_cluster() { HOLDFAST_LISTEN=$listen "$python" -I installer/ask_cluster.py "$1" "$node" "$trial" "$etc" < /dev/null; }

is_too_old_for_cluster() { [ "$(ask_cluster format-level)" = unsupported ]; }

check_format_level() {
  support=$(ask_cluster format-level) || support=unknown
  if [ "$support" = unknown ] && [ "$change" = downgrade ]; then
    warn "no node has reported its format level. If that has risen since Holdfast $version, $node will not start"
  fi
  [ "$support" = unsupported ] || return 0
  [ "$change" != downgrade ] || fail "this cluster cannot go back to Holdfast $version, because its format level never falls. Nothing was changed"
  fail "$node needs the cluster's release, which is newer than Holdfast $version, so nothing was changed. As the operator, $WHEEL_REMEDY"
}

# Fails if the new release could not join the nodes that are running. If all of them are stopped, this is an upgrade with an outage.
# Release 0.8.0 joins the nodes of every earlier one.
check_peers() {
  [ -n "$new_release" ] && is_older 0.8.0 "$version" || return 0
  outage="stop ALL nodes, run install.sh on every machine, and then start them all"
  peers=$(ask_cluster peers) || peers=unknown
  [ "$peers" != outdated ] ||
    fail "the running cluster is too old for Holdfast $version (see above), so nothing was changed. To upgrade with an outage instead, $outage"
  # The nodes of the first releases give no report to the token of the backups, so the machine's own release is the evidence.
  if [ "$peers" = unknown ] && is_older "${installed_version:-$version}" "$OLDEST_RELEASE" && systemctl --quiet is-active "$unit"; then
    fail "$node runs Holdfast $installed_version, and no other node has reported a newer release, so nothing was changed. First upgrade all nodes to $OLDEST_RELEASE. To upgrade with an outage instead, $outage"
  fi
}
