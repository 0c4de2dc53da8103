# A part of install.sh: tries a release and the node's future files the way that the service would use them, while the node runs on.
#
# A check as root would pass with files that the service cannot read, or that its sandbox hides. So the checks run in a temporary
# unit that has the user, the variables and the sandbox of the node's unit, on a copy of /etc/holdfast with the bundle's files.

trial=$etc.trial   # beside the original, so that a path such as ../ssl/key.pem means the same
trial_unit=holdfast-trial@$node.service
trial_log=/run/holdfast-trial.log
COPIED_SETTINGS='User|Group|SupplementaryGroups|WorkingDirectory|StateDirectory\w*|Environment\w*|\w+Credential\w*|\w*Capabilit\w+'
COPIED_SETTINGS=$COPIED_SETTINGS'|NoNewPrivileges|Protect\w+|Private\w+|Restrict\w+|\w+Paths|SystemCall\w+|MemoryDenyWriteExecute'

write_trial_files() (
  mkdir "$trial"
  [ ! -d "$etc" ] || cp -a "$etc/." "$trial"
  if [ -L "$trial/tls" ]; then
    rm "$trial/tls"
    cp -aL "$etc/tls/." "$trial/tls"
  fi
  # The expired certificate of a second node on this machine must not prevent the renewal of this one.
  for record in "$records"/*-http.key; do
    other=$(basename "$record" -http.key)
    [ "$other" = "$node" ] || rm -f "$trial/tls/$other.pem" "$trial/tls/$other.key" "$trial/tls/$other-http.pem" "$trial/tls/$other-http.key"
  done
  original=$etc etc=$trial records=$trial/.installed
  mkdir -p "$records"
  for file in $files; do
    case $(target_of "$file") in "$trial"/*) install_file "$file" > /dev/null ;; esac
  done
  sed -i "s|\([[:space:]\"']\)$original/|\1$trial/|g; s|/run/credentials/holdfast@|/run/credentials/holdfast-trial@|g" "$trial/cluster.yml"
  install -m 644 installer/check_release.py "$trial"
)

print_trial_unit() {
  printf '%s\n' '[Unit]' 'Description=Trial of a Holdfast installation' StartLimitIntervalSec=0 '[Service]' Type=oneshot \
    TimeoutStartSec=300 "ExecStart=/bin/sh $trial/command" StandardOutput=null "StandardError=append:$trial_log"
  unit_file=/etc/systemd/system/$unit
  [ -f "$unit_file" ] || unit_file=$(source_of holdfast@.service)
  [ -f "$unit_file" ] || unit_file=holdfast@.service   # the machine's is masked
  # systemd knows of no drop-ins until the unit is installed.
  drop_ins=$(read_property DropInPaths)
  for file in "$unit_file" ${drop_ins:-/etc/systemd/system/holdfast@.service.d/*.conf /etc/systemd/system/$unit.d/*.conf}; do
    [ ! -f "$file" ] || sed -e :join -e '/^[^#].*\\$/ { N; s/\\\n/ /; b join; }' "$file"
    echo
  done | grep -E "^\s*($COPIED_SETTINGS)\s*=" | sed "s|$etc/|$trial/|g"
}

set_up_trial() {
  remove_trial
  write_trial_files
  print_trial_unit > "/run/systemd/system/$trial_unit"
  systemctl daemon-reload
  run_as_service true || fail "systemd cannot start a program with the settings of $unit, so nothing was changed. See: journalctl -u $trial_unit"
}

remove_trial() { rm -rf "$trial" "$trial_log" "/run/systemd/system/$trial_unit"; }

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

ask_cluster() { "$python" -I installer/ask_cluster.py "$1" "$node" "$trial" "$etc" < /dev/null; }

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
