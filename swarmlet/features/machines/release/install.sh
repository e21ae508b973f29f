#!/bin/sh
# Installs the release archive that this file was unpacked from. Run it as root.
#
#   sh install.sh            install the release and make it current
#   sh install.sh --stage    install the release, but leave `current` as it is
#   sh /opt/swarmlet/releases/ID/install.sh    make an installed release current
#
# --allow-unsupported-os accepts another distribution if `swarmlet doctor host` passes, and installs no packages there.
# The host remembers that for later releases.
#
# It prints one line for each step that changes something, and never restarts the agent. It can be interrupted and run
# again at any point: a release gets its name only when it is complete, and links are replaced by renaming.
set -eu
umask 022
export LC_ALL=C DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 PATH="$PATH:/usr/sbin:/sbin"

ROOT=/opt/swarmlet
COMMAND=/usr/local/bin/swarmlet
UNSUPPORTED_OS=$ROOT/unsupported-os
WAIT_S=600

fail() {
  echo "error: $*" >&2
  exit 1
}

check_host() {
  system=$(. /etc/os-release && echo "${ID:-linux}-${VERSION_ID:-unknown}")
  python_version=$(sed -n "s/^$system //p" "$source/systems")
  [ -n "$python_version" ] || check_unsupported_host
  architecture=$(dpkg --print-architecture 2>/dev/null || uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
  target=python$python_version-$architecture
  listing=$source/targets/$target
  [ -f "$listing" ] ||
    fail "this host needs $target, but the release is for $(cd "$source/targets" && echo *): use one that matches"
}

check_unsupported_host() {
  is_supported=false
  $allows_unsupported || [ -e "$UNSUPPORTED_OS" ] ||
    fail "$system is not supported: use one of $(cut -d' ' -f1 "$source/systems" | paste -sd' ' -)," \
      "or install Podman and Python yourself and pass --allow-unsupported-os"
  for program in /usr/bin/python3 systemctl podman nft ip; do
    command -v "$program" >/dev/null || fail "$program is missing: install it, since $system is not supported"
  done
  python_version=$(/usr/bin/python3 -I -c 'import sys; print("%d.%d" % sys.version_info[:2])')
}

# A node is not checked again: a stopped agent or a full disk must not prevent the release that repairs it.
check_with_doctor() {
  if $is_supported || [ -e /etc/swarmlet/node.toml ]; then return 0; fi
  echo "checking the host, since $system is not supported"
  report=$("$ROOT/.staging/bin/python3" -I -c 'from swarmlet.main.entry import main; main()' doctor host) || {
    printf '%s\n' "$report" | grep -A1 '^  failure' | tr -s ' ' >&2
    return 1
  }
  printf '%s\n' "$report" | grep -Ev '^(This host|  ok )' | tr -s ' '
}

# Print the packages that are neither installed nor provided by another one, as Docker's containerd.io provides runc.
list_missing_packages() {
  dpkg-query --show --showformat '${db:Status-Status} ${Package} ${Provides}\n' | tr , ' ' | awk '
    NR == FNR { if ($1 ~ /^(installed|triggers-)/) for (i = 2; i <= NF; i++) present[$i]; next }
    !($1 in present) { printf "%s ", $1 }' - "$source/packages"
}

is_run_by_cloud_init() {
  pid=$$
  while [ "${pid:-0}" -gt 1 ]; do
    ! grep -qs '^cloud-init' "/proc/$pid/comm" || return 0
    pid=$(awk '/^PPid:/ { print $2 }' "/proc/$pid/status")
  done
  return 1
}

# On the first boot, cloud-init may still be writing the list of mirrors.
wait_for_cloud_init() {
  if [ -e /run/cloud-init/status.json ] && [ ! -e /run/cloud-init/result.json ] && ! is_run_by_cloud_init; then
    echo "waiting for cloud-init"
    timeout "$WAIT_S" cloud-init status --wait >/dev/null 2>&1 || true
  fi
}

# Run apt-get or dpkg, again and again while another process holds a lock. Sets `output`.
run_when_unlocked() {
  waited_s=0
  until output=$("$@" 2>&1 </dev/null 9>&-); do
    case $output in
      *"Could not get lock"* | *"locked by"*) [ "$waited_s" -lt "$WAIT_S" ] || return 1 ;;
      *) return 1 ;;
    esac
    [ "$waited_s" -gt 0 ] || echo "waiting for another package manager"
    sleep 2
    waited_s=$((waited_s + 2))
  done
}

apt_install() {
  run_when_unlocked apt-get install -qq --yes --fix-broken --no-remove --no-install-recommends \
    -o Acquire::Retries=3 -o Dpkg::Options::=--force-confold "$@"
}

install_packages() {
  missing=$(list_missing_packages)
  [ -n "$missing" ] || return 0
  wait_for_cloud_init
  echo "installing packages: ${missing% }"
  # apt mostly waits for the network and the disk, and unpacking needs only Python and a CPU.
  case " $missing" in
    *" python3 "*) ;;
    *) start_unpacking ;;
  esac
  # A broken third-party source fails the update. Whether that matters shows in the next step.
  run_when_unlocked apt-get update -qq -o Acquire::Retries=3 || printf '%s\n' "$output" >&2
  run_when_unlocked dpkg --force-confold --configure --pending || true # completes an interrupted run
  # shellcheck disable=SC2086
  if ! apt_install $missing; then
    printf '%s\n' "$output" | tail -n 20 >&2
    fail "apt-get cannot install ${missing% }: correct the problem above, and run this again"
  fi
  # Optional, since it conflicts with the package busybox, which the host's initramfs may use.
  apt_install busybox-static || echo "warning: the final test needs busybox-static, which was not installed" >&2
}

start_podman() {
  if [ -d /run/systemd/system ] && ! systemctl is-active --quiet podman.socket; then
    echo "starting podman.socket"
    systemctl enable --quiet --now podman.socket 9>&-
  fi
}

# Rename first, so that an interrupted removal does not leave a part of a release under its name.
discard() {
  mv -T "$1" "$ROOT/.discarded"
  rm -rf "$ROOT/.discarded"
}

# Fill `.staging` in the background, unless the release is installed or that has begun. Sets `unpacker`.
start_unpacking() {
  # After an upgrade of the distribution, the same release is installed again for the new Python.
  if [ -n "$unpacker" ] || [ -d "$release/lib/python$python_version" ]; then return 0; fi
  python=/usr/bin/python$python_version
  [ -x "$python" ] || fail "$python is missing: reinstall the package python3"
  "$python" -I "$source/unpack.py" "$listing" "$ROOT/.staging" "$release" &
  unpacker=$!
  trap 'wait; rm -rf "$ROOT/.staging"' EXIT
}

unpack_release() {
  start_unpacking
  [ -n "$unpacker" ] || return 0
  echo "unpacking release $id"
  wait "$unpacker" &&
    "$ROOT/.staging/bin/python3" -I -c 'import swarmlet.main.cli' && check_with_doctor ||
    fail "release $id cannot be installed, and the current one is unchanged: see the error above"
  sync -f "$ROOT/.staging"
  [ ! -e "$release" ] || discard "$release"
  mv -T "$ROOT/.staging" "$release"
}

replace_link() {
  [ "$(readlink "$1")" != "$2" ] || return 0
  ln -sfT "$2" "$1.new"
  # The mv of the Rust coreutils may refuse to replace a link to a directory.
  /usr/bin/python3 -I -c 'import os, sys; os.replace(*sys.argv[1:])' "$1.new" "$1"
  sync "$(dirname "$1")"
}

activate_release() {
  before=$(readlink "$ROOT/current") || true
  if [ "$before" != "releases/$id" ]; then
    echo "switching to release $id"
    [ -z "$before" ] || replace_link "$ROOT/previous" "$before"
    replace_link "$ROOT/current" "releases/$id"
  fi
  mkdir -p "$(dirname "$COMMAND")"
  replace_link "$COMMAND" "$ROOT/current/bin/swarmlet"
}

# The command line of each process starts with its release's interpreter. The brackets keep grep from finding itself.
prune_releases() {
  for old in "$ROOT"/releases/*; do
    case releases/${old##*/} in
      "releases/$id" | "$(readlink "$ROOT/current")" | "$(readlink "$ROOT/previous")") continue ;;
    esac
    if [ -z "$(grep -ls "$old/bin/[p]ython3" /proc/[0-9]*/cmdline)" ]; then
      echo "removing release ${old##*/}"
      discard "$old"
    fi
  done
}

stages=false allows_unsupported=false is_supported=true unpacker=
for option; do
  case $option in
    --stage) stages=true ;;
    --allow-unsupported-os) allows_unsupported=true ;;
    *) fail "usage: sh install.sh [--stage] [--allow-unsupported-os]" ;;
  esac
done
[ "$(id -u)" = 0 ] || fail "installing needs root: run this with sudo"
source=$(cd "$(dirname "$0")" && pwd -P)
id=$(sed -n 's/.*"id": "\([0-9][0-9A-Za-z.+-]*\)".*/\1/p' "$source/release.json" 2>/dev/null) || true
[ -n "$id" ] || fail "$source is not a complete release archive: unpack it again"
release=$ROOT/releases/$id

[ "$source" -ef "$release" ] || check_host
mkdir -p "$ROOT/releases"
[ -e "$ROOT/.lock" ] || (umask 077 && : >>"$ROOT/.lock")
exec 9<"$ROOT/.lock"
flock --wait "$WAIT_S" 9 || fail "another installation is still running: try again when it has ended"
rm -rf "$ROOT/.staging" "$ROOT/.discarded"
if [ ! "$source" -ef "$release" ]; then
  ! $is_supported || install_packages
  start_podman
  unpack_release
  $is_supported || : >"$UNSUPPORTED_OS"
fi
$stages || activate_release
prune_releases
if $stages; then echo "release $id is staged"; else echo "release $id is current"; fi
