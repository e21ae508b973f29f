"""The upgrade guard: a process that installs a release, restarts the agent, and reverts if the new agent fails.

systemd runs the guard outside the agent's sandbox while `REQUEST` or `FALLBACK` exists. A trial is the time from the
restart until the leader confirms the new release. During it, `FALLBACK` links to the old release, from which the guard
runs. If that link exists when the guard starts, an earlier guard was interrupted, as by a reboot, so the guard reverts.
An unexpected error has the same effect, since systemd starts the guard again.
"""

import os
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from msgspec import json
from msgspec.structs import replace

from swarmlet._util.atomic_file import sync_directory, write_atomically
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.machines.release import layout, read_release
from swarmlet.features.machines.upgrade.protocol import GuardRequest, GuardStatus, Phase, Trial
from swarmlet.model.frozen import FieldOf
from swarmlet.model.releases.upgrades import UpgradeOrder

REQUEST = Path("/run/swarmlet/upgrade-request")
"""The file through which the agent passes the leader's order to the guard."""
FALLBACK = layout.ROOT / "fallback"
"""A link to the old release. It exists only during a trial of the new release, or during a revert."""
DIRECTORY = layout.ROOT / "upgrade"
STATUS = DIRECTORY / "status.json"
NEW_UNITS = DIRECTORY / "new-units"
OLD_UNITS = DIRECTORY / "old-units"
POLL_S = 0.25
STOP_TIMEOUT_S = 5.0
SYSTEMCTL_TIMEOUT_S = 30.0
STAGE_TIMEOUT_S = 840.0
ERROR_CHARS_MAX = 500


def read_status() -> GuardStatus:
    """Return the guard's record of the latest upgrade. Raises `OSError` or `ValueError`."""
    return json.decode(STATUS.read_bytes(), type=GuardStatus) if STATUS.exists() else GuardStatus()


def main() -> None:
    """Finish an interrupted trial, or carry out the agent's request."""
    status = read_status()
    if FALLBACK.exists():
        # A trial was interrupted. Unless the new release was already confirmed, return to the old one.
        if status.phase is not Phase.KEPT:
            _revert(status, status.failure or "the host rebooted, or its guard was interrupted")
    elif (request := _take_request()) is None:
        return
    elif request.upgrade != status.upgrade:
        # The request belongs to a new upgrade, whose first order must be to stage the release.
        if request.order is UpgradeOrder.STAGE:
            _stage(request)
    elif (request.order, status.phase) == (UpgradeOrder.SWITCH, Phase.STAGED):
        _run_trial(status, request)
    elif request.order is UpgradeOrder.REVERT:
        # Outside a trial, a restart is needed only if the new release was confirmed and is running.
        if status.phase is Phase.KEPT and request.running == status.new:
            _revert(status, failure="")
        else:
            _save_status(status, phase=Phase.REVERTED)

    # No trial or revert is in progress any more. While the link exists, systemd would start the guard again.
    FALLBACK.unlink(missing_ok=True)
    sync_directory(layout.ROOT)


def _stage(request: GuardRequest) -> None:
    """Install the new release and render its systemd units, without activating either, and record the outcome."""
    status = GuardStatus(request.upgrade, old=request.running)
    unpacked = DIRECTORY / "archive"
    try:
        shutil.rmtree(DIRECTORY, ignore_errors=True)
        unpacked.mkdir(parents=True)
        release = read_release(Path(request.archive))
        if release.digest != request.digest:
            raise ActionFailed("BadDigest", f"{release.path} is damaged")
        _run(STAGE_TIMEOUT_S, "tar", "-xmf", release.path, "-C", unpacked)
        _run(STAGE_TIMEOUT_S, "sh", unpacked / "install.sh", "--stage")
        python = layout.RELEASES / release.id / "bin/python"
        _run(STAGE_TIMEOUT_S, python, "-P", "-m", "swarmlet.features.machines.upgrade.units", NEW_UNITS)
        status = replace(status, phase=Phase.STAGED, new=release.id)
    except (OSError, SwarmletError, subprocess.TimeoutExpired) as error:
        # Nothing was activated, so the host is in the same state as after a revert.
        status = replace(status, phase=Phase.REVERTED, failure=f"the release cannot be installed: {error}")
    shutil.rmtree(unpacked, ignore_errors=True)
    _save_status(status)


def _run_trial(status: GuardStatus, switch: GuardRequest) -> None:
    """Restart the agent on the new release, and watch it until the leader confirms the release or it must revert."""
    # Save everything that a revert needs before changing anything.
    units = _list_units()
    _copy_units(units, layout.SYSTEM_UNITS, OLD_UNITS)
    _run(STAGE_TIMEOUT_S, "sync", "--file-system", DIRECTORY)  # the new directories must survive a power cut
    _link_to_release(layout.PREVIOUS, status.old)  # the installer never prunes the release with this link
    _link_to_release(FALLBACK, status.old)  # while this link exists, an interrupted guard is restarted and reverts
    status = _save_status(status, phase=Phase.SWITCHED, ready_tasks=switch.ready_tasks)
    trial = Trial(switch, status.new, time.monotonic())
    # The guard's own units are not replaced until the new release is confirmed.
    old_pid = _activate(status.new, [unit for unit in units if not unit.name.startswith("swarmlet-upgrade")], NEW_UNITS)
    pid = 0
    while True:
        # Ask systemd until the new agent's process exists (0 means none), and then watch that one process.
        if pid in (0, old_pid):
            pid = _find_agent_pid()
        has_started = pid not in (0, old_pid)
        has_exited = has_started and not Path(f"/proc/{pid}").exists()
        phase, failure = trial.judge(_take_request(), has_exited, time.monotonic())
        if phase is Phase.REVERTING:
            return _revert(status, failure)
        # Install the remaining units before `KEPT` is saved, so that an interruption in between still reverts.
        if phase is Phase.KEPT:
            _copy_units(units, NEW_UNITS, layout.SYSTEM_UNITS)
            reload_units()
        if phase is not status.phase:
            status = _save_status(status, phase=phase)
        if phase is Phase.KEPT:
            return None
        time.sleep(POLL_S)


def _revert(status: GuardStatus, failure: str) -> None:
    """Restart the agent on the old release with its old systemd units, and record `failure` as the cause."""
    _link_to_release(FALLBACK, status.old)
    with suppress(OSError):  # a full disk must not prevent the rest
        _save_status(status, phase=Phase.REVERTING, failure=failure)
    _activate(status.old, _list_units(), OLD_UNITS)
    _save_status(status, phase=Phase.REVERTED, failure=failure)


def _activate(release: str, units: list[Path], source: Path) -> int:
    """Make a release current with its units, and restart the agent. Return the ID of the process that was stopped."""
    _link_to_release(layout.CURRENT, release)
    _copy_units(units, source, layout.SYSTEM_UNITS)
    reload_units()
    return restart_agent()


def reload_units() -> None:
    """Make systemd read the unit files again."""
    _run(SYSTEMCTL_TIMEOUT_S, "systemctl", "daemon-reload")


def restart_agent() -> int:
    """Restart the agent, and return the ID of the process that was stopped once it has ended."""
    pid = _find_agent_pid()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    _run(SYSTEMCTL_TIMEOUT_S, "systemctl", "restart", "--no-block", "swarmlet")
    while pid and Path(f"/proc/{pid}").exists():
        if time.monotonic() > deadline:  # kill a hung agent, since systemd would wait for minutes
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            break
        time.sleep(POLL_S)
    return pid


def _list_units() -> list[Path]:
    """Return the relative paths of the new release's systemd unit files."""
    return [path.relative_to(NEW_UNITS) for path in NEW_UNITS.rglob("*") if path.is_file()]


def _copy_units(units: list[Path], source: Path, target: Path) -> None:
    """Copy the listed unit files from `source` to `target`. A file that `source` lacks is deleted from `target`."""
    for unit in units:
        source_path = source / unit
        path = target / unit
        if not source_path.exists():
            path.unlink(missing_ok=True)
        elif not path.exists() or path.read_bytes() != source_path.read_bytes():
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, source_path.read_bytes())
            path.chmod(0o644)


def _link_to_release(link: Path, release: str) -> None:
    """Point a symbolic link at a release's directory, atomically and durably."""
    temporary_link = link.with_suffix(".new")
    temporary_link.unlink(missing_ok=True)
    temporary_link.symlink_to(f"{layout.RELEASES.name}/{release}")
    temporary_link.replace(link)
    sync_directory(link.parent)


def _take_request() -> GuardRequest | None:
    """Consume the agent's request file and return its content, or None if there is no new request."""
    if not REQUEST.exists():
        return None
    # Rename the file before reading it, so that a request that the agent writes meanwhile is not lost.
    taken_file = REQUEST.replace(REQUEST.with_suffix(".taken"))
    return json.decode(taken_file.read_bytes(), type=GuardRequest)


def _save_status(status: GuardStatus, **fields: FieldOf[GuardStatus]) -> GuardStatus:
    """Change fields of the guard's status, write it to disk, and return it."""
    status = replace(status, **fields)
    print(f"release {status.new}: {status.phase} {status.failure}", flush=True)  # noqa: T201 - for the journal
    write_atomically(STATUS, json.encode(status))
    return status


def _find_agent_pid() -> int:
    """Return the ID of the agent's process according to systemd, or 0 if it is not running."""
    return int(_run(SYSTEMCTL_TIMEOUT_S, "systemctl", "show", "--property=MainPID", "--value", "swarmlet"))


def _run(timeout_s: float, *argv: str | Path) -> str:
    completed = subprocess.run(argv, input="", capture_output=True, text=True, timeout=timeout_s, check=False)
    if completed.returncode:
        raise ActionFailed(
            "UpgradeFailed", " ".join(completed.stderr.split())[-ERROR_CHARS_MAX:] or f"{argv[0]} failed"
        )
    return completed.stdout


if __name__ == "__main__":
    main()
