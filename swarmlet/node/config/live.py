"""A node's effective configuration: the host's keys from its file, and the cluster's from the replicated state.

A starting agent's state may be older than the settings that it last applied. Going back to those would reconfigure the
running data plane, so the applied values are saved in the data directory and hold until the state has reached them.
A node that has neither a state nor saved values is joining, and uses its file until the log arrives.
"""

import asyncio
from collections.abc import Callable, Mapping
from operator import attrgetter

import structlog
from msgspec import MsgspecError, Struct, json

from swarmlet._util.atomic_file import write_atomically
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.state_machine import ClusterStateReplica
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState
from swarmlet.node.config import cluster_keys
from swarmlet.node.config.rules import find_rule_violations
from swarmlet.node.config.validated import Config
from swarmlet.node.config.values import format_toml_value

FILE_NAME = "settings.json"
Lineage = tuple[str, int, str]

log = structlog.get_logger()


class AppliedSettings(Struct, frozen=True):
    """The cluster's values in TOML syntax, and the version of the state that first had them."""

    values: dict[str, str]
    lineage: Lineage
    revision: int


class LiveConfig:
    """The configuration that follows the cluster's settings."""

    def __init__(self, file: Config, replica: ClusterStateReplica, lineage: Callable[[], Lineage]) -> None:
        self._file = file
        self._replica = replica
        self._lineage = lineage
        self._applied = _read_applied(file)
        self._config, self._problems = _combine(file, self._applied)

    @property
    def current(self) -> Config:
        """The effective configuration. It is the same object until a setting changes."""
        self._refresh()
        return self._config

    def problems(self) -> list[str]:
        """Return a line for the file's keys that the cluster overrides, and for each value that does not work here."""
        self._refresh()
        return self._problems

    async def run(self, configure: Callable[[Config], None]) -> None:
        """Pass each new configuration to `configure` and save it, until cancelled."""
        configured = None
        with subscribe_to_signals(self._replica.changed) as changed:
            while True:
                changed.clear()
                if self.current is not configured:
                    configured = self.current
                    configure(configured)
                    await self._save()
                await changed.wait()

    def _refresh(self) -> None:
        state = self._replica.state
        lineage = self._lineage()
        applied = self._applied
        if not state.revision:
            return
        values = read_stored_values(state)
        if applied and applied.lineage == lineage:
            is_state_older = state.revision < applied.revision
            if is_state_older or values == applied.values:
                return
        self._applied = AppliedSettings(values, lineage, state.revision)
        self._config, self._problems = _combine(self._file, self._applied)

    async def _save(self) -> None:
        if self._applied is not None:
            try:
                await asyncio.to_thread(write_atomically, self._file.data_dir / FILE_NAME, json.encode(self._applied))
            except OSError as error:  # the log has the values too, and a failing disk is reported elsewhere
                log.warning("settings_not_saved", error=str(error))


def read_stored_values(state: ClusterState) -> dict[str, str]:
    """Return the cluster settings that have been set, in TOML syntax."""
    return {name: stored.value.value for name, stored in state.tables[SETTINGS].objects.items()}


def load_applied_config(file: Config) -> Config:
    """Return the effective configuration that this host's agent last had. It need not be running."""
    return _combine(file, _read_applied(file))[0]


def _read_applied(file: Config) -> AppliedSettings | None:
    try:
        return json.decode((file.data_dir / FILE_NAME).read_bytes(), type=AppliedSettings)
    except (OSError, MsgspecError):
        return None


def _combine(file: Config, applied: AppliedSettings | None) -> tuple[Config, list[str]]:
    """Return the effective configuration and its problems. One bad value does not keep the others from applying."""
    if applied is None:
        return file, []

    parsed = {}
    problems = []
    for key, text in applied.values.items():
        try:
            parsed[key] = cluster_keys.parse_value(key, text)
        except cluster_keys.BadSetting:
            problems.append(f"this version does not understand the cluster setting {key}: upgrade this node")

    config = cluster_keys.replace_values(file, parsed)
    problems += [f"with the cluster's settings, {key} {message}" for key, message in find_rule_violations(config)]
    if overridden := _find_overridden(file, config):
        problems.append(
            f"the cluster's settings override {', '.join(overridden)} in {file.file} or its --set: remove that and "
            f"restart the agent, or adopt this node's choice with: {cluster_keys.format_set_command(overridden)}"
        )
    return config, problems


def _find_overridden(file: Config, effective: Config) -> Mapping[str, str]:
    file_values = cluster_keys.extract_values(file)
    return {key: text for key, text in file_values.items() if text != format_toml_value(attrgetter(key)(effective))}
