#!/bin/sh
# The program of every compared service. It evaluates its arguments, and reports each output to the test's journal.
# FIRST is a command to run before that, and THEN one to run afterwards instead of idling.

post() {
  if [ -d /outbox ]; then # this service has no route to the journal, so `deliver` posts for it
    printf %s "$2" >/outbox/.part-"$PROBE" && mv /outbox/.part-"$PROBE" /outbox/"$PROBE.$1"
  else
    until timeout 5 wget -q -O /dev/null --post-data "$2" "$(cat /etc/journal)/$PROBE.$1" 2>/dev/null; do sleep 0.2; done
  fi
}
deliver() {
  while sleep 0.2; do
    for file in /inbox/*; do
      [ -f "$file" ] && wget -q -O /dev/null --post-file "$file" "$(cat /etc/journal)/${file##*/}" && rm "$file"
    done
  done
}
stop() {
  post signal "$1"
  [ -z "$LINGER" ] || { sleep "$LINGER"; post signal finished; }
  exit 0
}

can() { if "$@" >/dev/null 2>&1; then echo yes; else echo no; fi; }
soon() { for _ in $(seq 60); do "$@" 2>/dev/null && return; sleep 0.25; done; echo never; }
var() { for name; do eval "echo \"\${$name-unset}\""; done; }
variables() { env | cut -d= -f1 | grep -v ^SWARMLET_ | sort; }
status() { sed -n "s/^$1:[[:space:]]*//p" /proc/$$/status; }
capabilities() { # without NET_RAW, which is compared separately
  for set in CapInh CapPrm CapEff CapBnd CapAmb; do printf '%s=%x\n' $set $((0x$(status $set) & ~0x2000)); done
}
has_net_raw() { echo $((0x$(status CapBnd) >> 13 & 1)); }
limit() { sed -n "s/^Max $1  *//p" /proc/$$/limits; }
sysctl() { cat "/proc/sys/$(echo "$1" | tr . /)"; }
cgroup() { cat "/sys/fs/cgroup/${1%%.*}/$1" 2>/dev/null || cat "/sys/fs/cgroup/$2"; } # v1's file, and v2's
has_memory_limit() { cgroup memory.limit_in_bytes memory.max | can grep -vE 'max|.{19}'; }
owner() { stat -c '%u:%g %a' "$@"; }
flags() { awk -v at="$1" '$2 == at { print $4 }' /proc/mounts | tr , '\n' | grep -Ex 'r[ow]|no(exec|suid|dev)|size=.*'; }
writable() { can sh -c "if [ -d $1 ]; then touch $1/.probe && rm $1/.probe; else : >>$1; fi"; }
tree() { (cd "$1" && find . -type f | sort | while read -r file; do echo "$file=$(cat "$file")"; done); }
ask() { timeout 2 wget -q -O - "http://$1:8080/"; }
reach() { soon ask "$1"; }
address_of() { found=$(timeout 3 nslookup -type=a "$1" | sed -n '/^Name:/,$s/^Address: //p' | sort); [ -n "$found" ] && echo "$found"; }
count_addresses() { soon has_addresses "$1" 2 >/dev/null; address_of "$1" | wc -l; } # waits for a second one
has_addresses() { [ "$(address_of "$1" | wc -l)" = "$2" ]; }
resolves_itself() { can sh -c "ip -o -4 address | grep -F \" \$(hostname -i | cut -d' ' -f1)/\""; }
count() { echo >>"$1"; wc -l <"$1"; }
keeps_host_name() { [ -f "$1" ] || hostname >"$1"; can test "$(cat "$1")" = "$(hostname)"; }
serve() { httpd -p 8080 -h /www; }

for signal in TERM INT QUIT USR1; do trap "stop $signal" $signal; done
post start -
eval "$FIRST"
report=$(for fact; do printf '%s\t%s\n' "$fact" "$(eval "$fact" 2>&1 | tr -s ' \t\n' ' ')"; done)
post report "$report-"
eval "${THEN:-sleep 86400} &"
wait $!
