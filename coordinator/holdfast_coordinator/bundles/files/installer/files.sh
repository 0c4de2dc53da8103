# A part of install.sh: compares the files of the bundle with those of the machine, and installs them.
# It reads $root, $etc, $records, $files, $base, $issued_at, $incarnation and $lacks_user.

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

# Prints the path of the content that the file $1 will have after the installation.
source_of() {
  if [ "$(decide "$1")" = keep ]; then target_of "$1"; else printf '%s\n' "$PWD/$1"; fi
}

refuse_conflicts() {
  installed_at=$(record_of time)
  [ "${installed_at:-0}" -le "$issued_at" ] || fail "a newer bundle is installed, so nothing was changed; use the newest, or pass --replace"
  for file in $files; do
    [ "$(decide "$file")" != conflict ] ||
      fail "$(target_of "$file") was edited on this machine and differs from $PWD/$file, so nothing was installed. Copy your edits into the bundle's file and pass --replace; make those of cluster.yml in the operator's copy too"
  done
}

protect() {
  case $1 in
    cluster.secret | backup.* | holdfast.env) mode=600 owner=root:root ;;
    cluster.yml) mode=640 owner=root:holdfast ;;
    *.key) mode=600 owner=holdfast:holdfast ;;
    *) mode=644 owner=root:root ;;
  esac
  [ -n "$root" ] || [ -n "$lacks_user" ] || chown "$owner" "$2"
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
  say "wrote $target"
}

install_file() {
  decision=$(decide "$1") target=$(target_of "$1")
  case $decision in
    leave) ;;
    same) protect "$1" "$target" ;;
    keep) say "kept $target, which was edited on this machine" ;;
    *)
      mkdir -p "${target%/*}"
      if [ "$decision" = conflict ]; then
        number=1
        while [ -e "$target.~$number~" ]; do number=$((number + 1)); done
        cp -p "$target" "$target.~$number~"
        say "saved the former file as $target.~$number~"
      fi
      write_file "$1" "$1"
      ;;
  esac
  (umask 077 && issued_checksum_of "$1" > "$records/${1##*/}")
}

install_files() {
  mkdir -p "$records"
  for file in $files; do install_file "$file"; done
  [ "$(incarnation_of "$etc/cluster.yml")" = "$incarnation" ] || write_file cluster.yml "$etc/cluster.yml"
  if grep -qs -e --bootstrap "$etc/holdfast.env"; then
    write_file holdfast.env "$etc/holdfast.env"
    say "removed --bootstrap from that file: after a loss of the data, it would start an empty cluster"
  fi
  if grep -rls '^[^#]*--bootstrap' "$root"/etc/systemd/system/holdfast@* >&2; then
    warn "remove --bootstrap from the files above: after a loss of the data, it would start an empty cluster"
  fi
  [ "$incarnation" = "$issued_incarnation" ] ||
    warn "write 'incarnation: $incarnation' into the operator's cluster.yml once all nodes run, and run: holdfast init --renew. A new machine cannot join without it"
  grep -q '^ *HOLDFAST_BACKUP_PIPE=.' "$etc/backup.env" ||
    warn "backups stay on this machine, and would be lost with it; name a command for their upload in the operator's backup.env"
  echo "$issued_at" > "$records/time"
}
