"""The commands that set up a host, or clean it up.

Each command is safe to repeat, also after an interruption. Commands that change the host hold a lock there, because a
command of an interrupted setup may still be running when the next setup starts.
"""

import io
import shlex
from collections.abc import Callable, Sequence
from typing import IO

from swarmlet.features.machines.release import Release
from swarmlet.features.machines.release.layout import CURRENT, ROOT
from swarmlet.features.machines.ssh.connection import HostConnection
from swarmlet.features.machines.ssh.facts import INSPECT, HostFacts, parse_facts, parse_ip
from swarmlet.features.machines.ssh.planning import HostPlan
from swarmlet.model.backups import RepositoryAccess

INSPECT_TIMEOUT_S = 60.0
STEP_TIMEOUT_S = 900.0
INSTALL_TIMEOUT_S = 3_600.0
RESTORE_TIMEOUT_S = 6 * 3_600.0
"""A restore downloads all pushed images."""
# Runs the script $1 with the remaining arguments, once it has the host's setup lock. It says so if it must wait.
WITH_LOCK = """
flock --nonblock /run/swarmlet-setup.lock true || echo "waiting for a step of an earlier run"
exec flock --close /run/swarmlet-setup.lock sh -ec "$@"
"""
# Reads a release archive from standard input, verifies it against the digest $1, and runs its installer.
# If $2 is not empty, the archive is moved there.
INSTALL = """
upload=/var/lib/swarmlet-upload
trap 'rm -rf $upload' EXIT; trap 'exit 1' HUP PIPE TERM
rm -rf $upload; mkdir -m 700 $upload; cd $upload
cat >release.tar
echo "$1  release.tar" | sha256sum --check --status || { echo "the upload was damaged: try again" >&2; exit 1; }
tar -xmf release.tar
[ -n "$2" ] || rm release.tar
sh install.sh --allow-unsupported-os # the plan has refused such a host unless the user allows it
[ -z "$2" ] || mv release.tar "$2"
"""
KEPT_ARCHIVE = ROOT / ".archive.tar"
"""Where the first host of a cluster keeps its archive until its agent can store it."""
# Passes the kept archive $1 to the local agent, and deletes it. $2 is the release's Python.
HAND_OVER_ARCHIVE = """
[ -e "$1" ] || exit 0
trap 'rm -f "$1"' EXIT
"$2" -P -m swarmlet.features.machines.release.upload "$1"
"""
# Installs the sudoers rule $2 for user ID $1. sudo ignores file names with a dot, so the rule takes effect only once it
# is validated and renamed.
ALLOW_API = """
rule=/etc/sudoers.d/swarmlet-$1
(umask 337; printf %s "$2" >"$rule.new")
visudo --check --quiet --file "$rule.new"
mv "$rule.new" "$rule"
"""
# Runs its arguments, `swarmlet init …`, and also succeeds if an earlier run has created the cluster.
CREATE = """
errors=$("$@" 2>&1 >/dev/null) && exit
case $errors in *"belongs to a cluster already"*) exit 0 ;; esac
echo "$errors" >&2; exit 1
"""
# Restores a backup. Standard input holds shell assignments of the repository's credentials. They reach neither the disk
# nor a process list, because /run is in memory and printf is a shell builtin.
RESTORE = """
keys=/run/swarmlet-restore
trap 'rm -rf $keys' EXIT; trap 'exit 1' HUP PIPE TERM
rm -rf $keys; mkdir -m 700 $keys; cd $keys
eval "$(cat)"
export AWS_ACCESS_KEY_ID="$access_key" AWS_SECRET_ACCESS_KEY="$secret_key" AWS_DEFAULT_REGION="$region"
printf %s "$password" >password; printf %s "$ca" >ca; printf %s "$ssh_key" >key; printf %s "$known_hosts" >hosts
set -- "$@" --password-file=password --ca-file=ca --ssh-key=key --known-hosts=hosts
if ! output=$(swarmlet cluster restore "$@" -- "$url" 2>&1); then
  case $output in *"holds a cluster's state already"*) echo "warning: kept the state of an earlier run"; exit ;; esac
  echo "$output" >&2; exit 1
fi
echo "$output" | grep -v "start its agent"
"""
# Passes its arguments to `swarmlet join`, unless the agent already runs.
JOIN = 'systemctl is-active --quiet swarmlet || swarmlet join --no-start "$@" >/dev/null'
# Starts the agent unless it already runs. Prints the command's warnings, or all of its output if it fails.
START = """
if systemctl is-active --quiet swarmlet; then exit; fi
output=$(exec 2>&1; swarmlet agent start) || { echo "$output" >&2; exit 1; }
echo "$output" | grep ^warning: || true
"""
# Uninstalls swarmlet, and deletes the node's state and configuration.
UNINSTALL = """
if command -v swarmlet >/dev/null; then swarmlet uninstall --yes >/dev/null; fi
rm -rf --one-file-system /var/lib/swarmlet /etc/swarmlet/node.toml
rmdir /etc/swarmlet 2>/dev/null || true
"""


def inspect_host(host: HostConnection, voter: str = "") -> HostFacts:
    """Collect a host's facts without changing it. `voter` is the peer address that it will join through."""
    ip = parse_ip(voter)
    output = host.run(INSPECT, *([str(ip)] if ip else []), timeout_s=INSPECT_TIMEOUT_S)
    return parse_facts(output, needs_password=host.needs_password)


def install_release(
    host: HostConnection, release: Release, report: Callable[[str], None], *, keeps_archive: bool
) -> None:
    """Upload a release and run its installer, reporting each line that it prints.

    With `keeps_archive`, the archive stays on the host for `hand_over_archive`.
    """
    kept_path = str(KEPT_ARCHIVE) if keeps_archive else ""
    # Take the lock with a no-op first. Output is not read during the upload, so a wait for the lock would be silent.
    _run_locked(host, ":", report=report, timeout_s=INSTALL_TIMEOUT_S)
    with release.path.open("rb") as archive:
        _run_locked(host, INSTALL, release.digest, kept_path, stdin=archive, report=report, timeout_s=INSTALL_TIMEOUT_S)


def hand_over_archive(host: HostConnection) -> None:
    """Put the archive that a host has kept, if any, into the registry of its running agent."""
    _run_locked(host, HAND_OVER_ARCHIVE, str(KEPT_ARCHIVE), str(CURRENT / "bin/python"))


def add_sudo_rule(host: HostConnection, rule: str) -> None:
    """Install a sudoers rule for the user who is logged in."""
    _run_locked(host, ALLOW_API, str(host.user_id), rule)


def list_node_options(plan: HostPlan, facts: HostFacts, settings: Sequence[str]) -> list[str]:
    """Return the options that configure a new node. A host that has a configuration keeps it, and gets none."""
    if facts.is_configured:
        return []
    plan_settings = [f'name="{plan.name}"']
    if plan.is_address_fixed:
        plan_settings.append(f'address="{plan.address}"')
    return [f"--set={setting}" for setting in (*plan_settings, *settings)]


def create_cluster(host: HostConnection, options: Sequence[str]) -> None:
    """Make a host the only member of a new cluster, unless an earlier run did. The agent is not started."""
    _run_locked(host, CREATE, "swarmlet", "init", "--no-start", "--no-token", *options)


def restore_cluster(
    host: HostConnection, options: Sequence[str], access: RepositoryAccess, report: Callable[[str], None]
) -> None:
    """Restore a cluster's state and images onto a host, unless an earlier run did. The agent is not started."""
    variables = "".join(f"{name}={shlex.quote(value)}\n" for name, value in access)
    _run_locked(
        host, RESTORE, *options, stdin=io.BytesIO(variables.encode()), report=report, timeout_s=RESTORE_TIMEOUT_S
    )


def join_cluster(host: HostConnection, options: Sequence[str], token: str, voters: Sequence[str]) -> None:
    """Make a host a member of the token's cluster. The agent is not started."""
    # The token "-" is read from standard input, so that it appears in no process list.
    _run_locked(host, JOIN, *options, "--", "-", *voters, stdin=io.BytesIO(f"{token}\n".encode()))


def start_agent(host: HostConnection, report: Callable[[str], None]) -> None:
    """Start a member's agent, wait until it knows the leader, and report warnings about the host."""
    _run_locked(host, START, report=report)


def uninstall(host: HostConnection) -> None:
    """Remove swarmlet and the node's identity from a host. Its volumes and images directories stay."""
    _run_locked(host, UNINSTALL)


def _run_locked(
    host: HostConnection,
    script: str,
    *arguments: str,
    stdin: IO[bytes] | None = None,
    report: Callable[[str], None] = lambda _: None,
    timeout_s: float = STEP_TIMEOUT_S,
) -> None:
    """Run a script as root while holding the host's setup lock, and pass each output line to `report`."""
    # `WITH_LOCK` passes these arguments to `sh -ec`, where "swarmlet" becomes the script's $0.
    host.run(WITH_LOCK, script, "swarmlet", *arguments, timeout_s=timeout_s, stdin=stdin, on_line=report)
