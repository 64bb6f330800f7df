#!/bin/bash
# Stands in for `systemctl enable --now UNIT...`: runs each unit's command as its user, with its environment and in
# its directory, and waits for a unit of Type=notify. The output goes to UNIT.log in the current directory.
set -euf
[ "$1 $2" = "enable --now" ]
setting() { sed -n "s/^$1=//p" "/run/units/$unit.service"; }

for unit in "${@:3}"; do
  user=$(setting User) group=$(setting Group) state=$(setting StateDirectory)
  [ -z "$state" ] || install -d -o "$user" -g "$group" -m "$(setting StateDirectoryMode)" "/var/lib/$state"
  : >"$unit.log"
  (
    file=$(setting EnvironmentFile) directory=$(setting WorkingDirectory)
    set -a
    [ -z "$file" ] || . "${file#-}"
    cd "${directory:-/}"
    umask "$(setting UMask)"
    eval "exec setpriv --reuid $user --regid $group --init-groups --no-new-privs $(setting ExecStart)"
  ) </dev/null >>"$unit.log" 2>&1 &
  # Servers print this line when they notify systemd.
  if [ "$(setting Type)" = notify ]; then
    grep -q '^ready' <(tail -n +1 -f --pid $! "$unit.log" 2>/dev/null) || { echo "$unit has failed" >&2; exit 1; }
  fi
done
