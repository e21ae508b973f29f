"""The guard, which installs a release, restarts the agent, and reverts both if the new agent fails.

systemd runs it outside the agent's sandbox while `REQUEST` or `FALLBACK` exists. `FALLBACK` links to the old release
during a trial, and the guard runs from there. A guard that finds the link at its start was interrupted, as by a reboot,
and reverts. An unexpected error has the same effect, since systemd starts the guard again.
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
FALLBACK = layout.ROOT / "fallback"
DIRECTORY = layout.ROOT / "upgrade"
STATUS = DIRECTORY / "status.json"
NEW_UNITS = DIRECTORY / "new-units"
OLD_UNITS = DIRECTORY / "old-units"
POLL_S = 0.25
STOP_TIMEOUT_S = 5.0
SYSTEMCTL_TIMEOUT_S = 30.0
STAGE_TIMEOUT_S = 840.0


def read_status() -> GuardStatus:
    """Return the guard's record of the latest upgrade. Raises `OSError` or `ValueError`."""
    return json.decode(STATUS.read_bytes(), type=GuardStatus) if STATUS.exists() else GuardStatus()


def main() -> None:
    """Finish an interrupted trial, or carry out the agent's request."""
    status = read_status()
    if FALLBACK.exists():
        if status.phase is not Phase.KEPT:
            _revert(status, status.failure or "the host rebooted, or its guard was interrupted")
    elif (request := _take_request()) is None:
        return
    elif request.upgrade != status.upgrade:
        if request.order is UpgradeOrder.STAGE:
            _stage(request)
    elif (request.order, status.phase) == (UpgradeOrder.SWITCH, Phase.STAGED):
        _run_trial(status, request)
    elif request.order is UpgradeOrder.REVERT:
        if (status.phase, request.running) == (Phase.KEPT, status.new):
            _revert(status, "")
        else:
            _save(status, phase=Phase.REVERTED)
    FALLBACK.unlink(missing_ok=True)
    sync_directory(layout.ROOT)


def _stage(request: GuardRequest) -> None:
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
        status = replace(status, phase=Phase.REVERTED, failure=f"the release cannot be installed: {error}")
    shutil.rmtree(unpacked, ignore_errors=True)
    _save(status)


def _run_trial(status: GuardStatus, switch: GuardRequest) -> None:
    units = _list_units()
    _copy_units(units, layout.SYSTEM_UNITS, OLD_UNITS)
    _run(STAGE_TIMEOUT_S, "sync", "--file-system", DIRECTORY)  # the new directories must survive a power cut
    _link(layout.PREVIOUS, status.old)  # which the installer does not prune
    _link(FALLBACK, status.old)
    status = _save(status, phase=Phase.SWITCHED, ready_tasks=switch.ready_tasks)
    trial = Trial(switch, status.new, time.monotonic())
    # The guard's own units stay as they are until the release has proved itself.
    old_pid = _activate(status.new, [unit for unit in units if not unit.name.startswith("swarmlet-upgrade")], NEW_UNITS)
    pid = 0
    while True:
        if pid in (0, old_pid):
            pid = _find_agent()
        has_exited = pid not in (0, old_pid) and not Path(f"/proc/{pid}").exists()
        phase, failure = trial.judge(_take_request(), has_exited, time.monotonic())
        if phase is Phase.REVERTING:
            return _revert(status, failure)
        if phase is Phase.KEPT:
            _copy_units(units, NEW_UNITS, layout.SYSTEM_UNITS)
            _run(SYSTEMCTL_TIMEOUT_S, "systemctl", "daemon-reload")
        if phase is not status.phase:
            status = _save(status, phase=phase)
        if phase is Phase.KEPT:
            return None
        time.sleep(POLL_S)


def _revert(status: GuardStatus, failure: str) -> None:
    _link(FALLBACK, status.old)
    with suppress(OSError):  # a full disk must not prevent the rest
        _save(status, phase=Phase.REVERTING, failure=failure)
    _activate(status.old, _list_units(), OLD_UNITS)
    _save(status, phase=Phase.REVERTED, failure=failure)


def _activate(release: str, units: list[Path], source: Path) -> int:
    """Make a release current with its units, and restart the agent. Return the ID of the process that was stopped."""
    _link(layout.CURRENT, release)
    _copy_units(units, source, layout.SYSTEM_UNITS)
    _run(SYSTEMCTL_TIMEOUT_S, "systemctl", "daemon-reload")
    pid = _find_agent()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    _run(SYSTEMCTL_TIMEOUT_S, "systemctl", "restart", "--no-block", "swarmlet")
    while pid and Path(f"/proc/{pid}").exists():
        if time.monotonic() > deadline:  # systemd would wait for minutes
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            break
        time.sleep(POLL_S)
    return pid


def _list_units() -> list[Path]:
    return [path.relative_to(NEW_UNITS) for path in NEW_UNITS.rglob("*") if path.is_file()]


def _copy_units(units: list[Path], source: Path, target: Path) -> None:
    """Make the files in `target` equal to those in `source`, or absent like them."""
    for unit in units:
        shipped = source / unit
        path = target / unit
        if not shipped.exists():
            path.unlink(missing_ok=True)
        elif not path.exists() or path.read_bytes() != shipped.read_bytes():
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, shipped.read_bytes())
            path.chmod(0o644)


def _link(link: Path, release: str) -> None:
    beside = link.with_suffix(".new")
    beside.unlink(missing_ok=True)
    beside.symlink_to(f"{layout.RELEASES.name}/{release}")
    beside.replace(link)
    sync_directory(link.parent)


def _take_request() -> GuardRequest | None:
    if not REQUEST.exists():
        return None
    return json.decode(REQUEST.replace(REQUEST.with_suffix(".taken")).read_bytes(), type=GuardRequest)


def _save(status: GuardStatus, **fields: FieldOf[GuardStatus]) -> GuardStatus:
    status = replace(status, **fields)
    print(f"release {status.new}: {status.phase} {status.failure}", flush=True)  # noqa: T201 - for the journal
    write_atomically(STATUS, json.encode(status))
    return status


def _find_agent() -> int:
    return int(_run(SYSTEMCTL_TIMEOUT_S, "systemctl", "show", "--property=MainPID", "--value", "swarmlet"))


def _run(timeout_s: float, *argv: str | Path) -> str:
    done = subprocess.run(argv, input="", capture_output=True, text=True, timeout=timeout_s, check=False)
    if done.returncode:
        raise ActionFailed("UpgradeFailed", " ".join(done.stderr.split())[-500:] or f"{argv[0]} failed")
    return done.stdout


if __name__ == "__main__":
    main()
