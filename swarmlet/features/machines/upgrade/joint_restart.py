"""Restart all agents together, for a release whose nodes cannot run beside those of the installed one.

Only the installed release can bring a new one to the nodes, and it upgrades them one at a time. So that upgrade runs
as usual, but drop-ins keep each node on the old code. Once it has succeeded, no node can revert by itself. This module,
which systemd runs on each node, then removes the drop-ins and restarts the agent, and the new agents migrate the
cluster (`migrations`). If they cannot, each node's guard is asked to revert.

Which files exist says how far a node has come, so it continues after a reboot.
"""

import time
from collections.abc import Callable
from pathlib import Path

from msgspec import json

from swarmlet._util.atomic_file import sync_directory, write_atomically
from swarmlet.api.relay import SYSTEM_SOCKET
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.bootstrap.releases import build_release_change, get_releases
from swarmlet.features.machines.endpoints import GET_UPGRADE
from swarmlet.features.machines.release import layout
from swarmlet.features.machines.upgrade import guard
from swarmlet.features.machines.upgrade.core import TEXT_CHARS_MAX
from swarmlet.features.machines.upgrade.protocol import GuardRequest, GuardStatus, Phase
from swarmlet.migrations.component import NODE_WAIT_S
from swarmlet.migrations.v1.running import LAUNCHER
from swarmlet.model.releases.upgrades import UpgradeOrder, UpgradeState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write

UNIT = Path("swarmlet-restart.service")
UNIT_DROP_IN = Path("swarmlet.service.d/zz-restart.conf")
AGENT_DROP_IN = Path("swarmlet.service.d/zz-old-release.conf")
HELPER_DROP_IN = Path("swarmlet-volumes.service.d/zz-old-release.conf")
UNIT_TEXT = """\
[Unit]
Description=swarmlet restart of all agents for an upgrade
After=swarmlet.service
StartLimitIntervalSec=0

[Service]
ExecStart={release}/bin/python -P -m swarmlet.features.machines.upgrade.joint_restart
Restart=on-failure
RestartSec=2
"""
POLL_S = 0.25
SPREAD_S = 2.0
"""The time for all nodes to learn of the success from the old leader, before that restarts."""


class GuardedUpgrade:
    """An upgrade that this host's guard has carried out, and can revert. It is a migration's `WayBack`."""

    def __init__(self, status: GuardStatus) -> None:
        self._status = status

    @classmethod
    def find(cls) -> "GuardedUpgrade | None":
        """Return the upgrade that has made this process's release current, or None if that was done by hand."""
        release = layout.running_release_id()
        status = guard.read_status() if release else GuardStatus()
        return cls(status) if (status.phase, status.new) == (Phase.KEPT, release) else None

    def is_taken(self, state: ClusterState) -> bool:
        """Return whether the upgrade was rolled back, and perhaps dismissed since."""
        upgrade = state.upgrade.value if state.upgrade else None
        return upgrade is None or (upgrade.id, upgrade.state) != (self._status.upgrade, UpgradeState.SUCCEEDED)

    def build_record(self, state: ClusterState, failure: str, now: float) -> Transaction:
        """Return the transaction that turns the upgrade's success into a rollback."""
        assert state.upgrade is not None, "the way back is not taken yet"
        fields = {"state": UpgradeState.ROLLED_BACK, "failure": failure[:TEXT_CHARS_MAX]}
        record = build_write(state.upgrade.value.model_copy(update=fields), state.upgrade, "the migration has failed")
        return record.merge(build_release_change(state, record.reason, now, current=get_releases(state).previous))

    def request_revert(self) -> None:
        """Ask the guard to start the old release again."""
        status = self._status
        request = GuardRequest(
            status.upgrade, UpgradeOrder.REVERT, status.new, silence_s=0, settle_s=0, health_timeout_s=0
        )
        write_atomically(guard.REQUEST, json.encode(request))


def add_units(units: Path) -> None:
    """Add to a staged release's units those that keep the old code running, and the one that ends this."""
    old = layout.CURRENT.resolve()
    new = layout.RELEASES / str(layout.running_release_id())
    launcher = guard.DIRECTORY / "old-agent"
    launcher.write_text(LAUNCHER.format(old=old, new=new))
    launcher.chmod(0o755)
    texts = {
        UNIT: UNIT_TEXT.format(release=new),
        UNIT_DROP_IN: f"[Unit]\nWants={UNIT}\n",
        AGENT_DROP_IN: _replace_program("swarmlet.service", layout.COMMAND, launcher),
        HELPER_DROP_IN: _replace_program("swarmlet-volumes.service", layout.CURRENT, old),
    }
    for name, text in texts.items():
        (units / name).parent.mkdir(exist_ok=True)
        (units / name).write_text(text)


def _replace_program(unit: str, path: Path, replacement: Path) -> str:
    """Return a drop-in that runs an installed unit's command with another path."""
    _, _, rest = (layout.SYSTEM_UNITS / unit).read_text().partition("\nExecStart=")
    command = rest.partition("\n")[0].replace(str(path), str(replacement), 1)
    return f"[Service]\nExecStart=\nExecStart={command}\n"


def main() -> None:
    """Wait for the end of the upgrade, and then start the new agent or go back."""
    client = ApiClient(f"unix://{SYSTEM_SOCKET}")
    while (upgrade := GuardedUpgrade.find()) is None:
        if not (layout.SYSTEM_UNITS / UNIT).exists():
            return  # the guard has reverted
        time.sleep(POLL_S)

    if (layout.SYSTEM_UNITS / AGENT_DROP_IN).exists():
        if not _wait_for_success(client):
            upgrade.request_revert()
            return
        time.sleep(SPREAD_S)
    if (layout.SYSTEM_UNITS / HELPER_DROP_IN).exists():
        _delete_units(AGENT_DROP_IN, HELPER_DROP_IN)
        guard.restart_agent()

    # The cluster has not decided without this node, so an agent that does not even start can safely be replaced.
    if _becomes_true(lambda: _responds(client), NODE_WAIT_S):
        _delete_units(UNIT_DROP_IN, UNIT)
    else:
        upgrade.request_revert()


def _wait_for_success(client: ApiClient) -> bool:
    """Wait until this host's upgrade has ended, and return whether it has succeeded."""
    id_ = guard.read_status().upgrade
    while True:
        try:
            view = client.call(GET_UPGRADE)
        except SwarmletError as error:
            print(f"waiting for the agent: {error}", flush=True)  # noqa: T201 - for the journal
        else:
            if view.id != id_ or not view.is_active:
                return (view.id, view.state) == (id_, UpgradeState.SUCCEEDED)
        time.sleep(POLL_S)


def _responds(client: ApiClient) -> bool:
    try:
        client.call(GET_UPGRADE)
    except SwarmletError as error:
        return isinstance(error, ApiError)
    return True


def _becomes_true(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def _delete_units(*names: Path) -> None:
    for name in names:
        path = layout.SYSTEM_UNITS / name
        path.unlink(missing_ok=True)
        sync_directory(path.parent)
    guard.reload_units()


if __name__ == "__main__":
    main()
