# A part of install.sh: decides whether the node is started, restarted, reloaded or left stopped, and does that.

unit=holdfast@$node.service
pending_start=$records/$node.pending   # exists until the first start of a new or restored node has succeeded
# These two let the next run finish a restart during which the script was killed.
pending_restart=/run/holdfast-$node.restarting
pending_readiness=/run/holdfast-$node.unready

require_systemd() {
  systemd_version=$(systemctl --version 2> /dev/null | sed -n '1s/^systemd \([0-9]*\).*/\1/p')
  [ "${systemd_version:-0}" -ge 251 ] ||
    fail "the unit needs systemd 251 or later (found: ${systemd_version:-none}). Without it, run: holdfast serve --node $node --config $PWD/cluster.yml"
}

read_property() { systemctl show --value --property "$1" "$unit"; }
is_enabled() { systemctl --quiet is-enabled "$unit" 2> /dev/null; }

# Succeeds if the release was switched under the running node, as the bundle of a second node on this machine does.
runs_former_release() {
  case $(tr '\0' ' ' < "/proc/$(read_property MainPID)/cmdline") in
    "$(sed -n '1s/^#!//p' "$program") "*) return 1 ;;
    "$prefix"/*" $program "*) return 0 ;;
    *) return 1 ;;
  esac
}

# Succeeds if this node was set up here before. A unit that is not enabled was then disabled by the operator.
was_set_up() {
  if [ -e "$pending_start" ]; then return 1; fi
  if is_enabled; then return 0; fi
  [ -n "$(record_of "$node.pem")" ] && [ "$(ask_cluster membership)" = joined ]
}

# Succeeds if this is known to be the node's machine. A running unit counts even if its first installation was interrupted.
lives_here() { systemctl --quiet is-active "$unit" || was_set_up; }

# Prints what becomes of the node: start, restart, reload or leave.
choose_action() {
  case $(read_property ActiveState)/$(read_property Result) in
    active/* | reloading/*)
      if [ -n "$new_release" ]; then echo restart
      elif [ "$wheel_origin" = given ] && runs_former_release; then echo restart
      else echo reload
      fi
      return
      ;;
    activating/*)
      if [ -n "$new_release" ]; then echo restart; return; fi
      ;;
    failed/exit-code)   # nobody has stopped it, and another release may be what it lacks
      if [ -n "$new_release" ] && is_enabled; then echo restart; return; fi
      ;;
  esac
  if [ -e "$pending_restart" ]; then echo restart
  elif [ -z "$restore" ] && was_set_up; then echo leave
  else echo start
  fi
}

# Sets $action, $is_first_start and $was_serving. Fails if the action would stop the cluster.
plan_service_action() {
  action=$(choose_action) is_first_start= was_serving=
  if [ -n "$restore" ] || ! was_set_up; then is_first_start=yes; fi
  if [ -e "$pending_readiness" ] && [ "$wheel_origin" = given ] && [ -z "$restore" ] && [ "$action" != leave ]; then was_serving=yes; fi
  [ "$action" = restart ] && systemctl --quiet is-active "$unit" || return 0
  if [ -n "$allow_outage" ]; then
    readiness=$(ask_cluster readiness) || readiness=unknown
  else
    readiness=$(ask_cluster quorum) ||
      fail "$node was not stopped, and nothing was changed. --allow-outage would stop it anyway, and may stop the cluster"
  fi
  [ "$readiness" != ready ] || was_serving=yes
}

stop_for_restart() {
  say "restarting $node with Holdfast $version"
  touch "$pending_restart"
  [ -z "$was_serving" ] || touch "$pending_readiness"
  systemctl stop "$unit"
}

apply_service_action() {
  rm -f "$pending_restart"
  case $action in
    reload) systemctl reload "$unit" ;;
    start | restart) systemctl start "$unit" || explain_failed_start ;;
  esac
  [ -z "$is_first_start" ] || systemctl --quiet enable "$unit"
  rm -f "$pending_start"
}

explain_failed_start() {
  [ -n "$is_first_start" ] ||
    fail "$node did not start with Holdfast $version. Change no other machine, and see: journalctl -u $unit. docs/operations/upgrading.md says how to go back"
  systemctl stop "$unit"
  fail "$node did not start. See: journalctl -u $unit"
}

schedule_backups() {
  [ -z "$restore" ] || systemctl stop holdfast-backup.timer   # so that the restored cluster is backed up soon
  systemctl --quiet enable --now holdfast-backup.timer || warn "no backups are scheduled on this machine"
}

report_service_action() {
  if [ -n "$was_serving" ]; then
    echo "waiting until $node is ready"
    ask_cluster wait > /dev/null || fail "$node does not serve with Holdfast $version. Upgrade no other machine until it does, and see: holdfast doctor"
    rm -f "$pending_readiness"
    echo "$node is ready. Go on with the next machine; after the last one, run: holdfast doctor"
  elif [ -n "$restore" ]; then
    echo "$node is running. The cluster serves when every machine is restored from the same source. Then run: holdfast doctor"
  elif [ "$action" = reload ]; then
    echo "$node was told to reload. To see whether all nodes have applied their files, run: holdfast doctor"
  elif [ "$action" = leave ] && ! is_enabled; then
    echo "$node is installed, but stopped, and its unit is $(read_property UnitFileState). Start it with: systemctl enable --now holdfast@$node"
  elif [ "$action" = leave ]; then
    echo "$node is installed, but stopped. Start it with: systemctl start holdfast@$node"
  elif [ -z "$is_first_start" ] && [ "$(ask_cluster membership)" = joined ]; then
    echo "$node is running. It was not known to serve before, so see whether it does now: holdfast doctor"
  else
    echo "$node is running. If it has no data yet, it waits for one of these steps:"
    echo "  a new cluster, once all its nodes run:  . operator/env.sh && holdfast found"
    echo "  a machine for a cluster that serves:    holdfast replace-node $node, or for an added node: holdfast members apply"
    echo "  a cluster that has lost its data:       sh install.sh --restore FILE, on every machine"
  fi
}
