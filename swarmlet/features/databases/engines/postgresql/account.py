"""The shell functions that become the server's user, for the scripts that start it without the image's entry point."""

# - `as_server COMMAND...` drops root, as the entry points do. `give_to_server` does the matching chown.
# - `name_user` gives a numeric user the entry in /etc/passwd on which `initdb` and single-user mode insist. The
#   official images have nss_wrapper for that. /dev/shm is writable even if the root file system is not.
ACCOUNT_FUNCTIONS = r"""
is_root() { [ "$(id -u)" = 0 ]; }
as_server() {
  if ! is_root; then "$@"
  elif switch=$(command -v gosu || command -v su-exec); then "$switch" postgres "$@"
  else setpriv --reuid=postgres --regid=postgres --init-groups "$@"
  fi
}
give_to_server() { ! is_root || chown "$@"; }
name_user() {
  ! id -un >/dev/null 2>&1 || return 0
  for library in /usr/lib/libnss_wrapper.so /usr/lib/*/libnss_wrapper.so; do
    [ -s "$library" ] || continue
    accounts=/dev/shm/swarmlet-passwd-$(id -u)
    echo "postgres:x:$(id -u):$(id -g)::/:/bin/false" >"$accounts"
    export LD_PRELOAD="$library" NSS_WRAPPER_PASSWD="$accounts" NSS_WRAPPER_GROUP=/etc/group
    return
  done
}
"""
