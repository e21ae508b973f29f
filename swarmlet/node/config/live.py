"""A node's effective configuration: the host's keys from its file, and the cluster's from the replicated state.

A starting agent's replicated state may be older than the settings that the agent last applied. Going back to the older
settings would reconfigure the running data plane. So the applied values are saved in the data directory, and stay in
effect until the replicated state has caught up with them.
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
from swarmlet.model.observed import Address
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState
from swarmlet.node.config import cluster_keys
from swarmlet.node.config.rules import find_rule_violations
from swarmlet.node.config.validated import Config
from swarmlet.node.config.values import format_toml_value

FILE_NAME = "settings.json"
Lineage = tuple[str, int, str]
"""The identity of a Raft log.

Revisions are comparable only within one lineage; a disaster recovery begins a new one.
"""

log = structlog.get_logger()


class AppliedSettings(Struct, frozen=True):
    """The cluster's values in TOML syntax, and the version of the state that first had them."""

    values: dict[str, str]
    lineage: Lineage
    revision: int


class LiveConfig:
    """The configuration that follows the cluster's settings."""

    def __init__(self, file_config: Config, replica: ClusterStateReplica, lineage: Callable[[], Lineage]) -> None:
        self._file_config = file_config
        self._replica = replica
        self._lineage = lineage
        self._applied_settings = _read_applied(file_config)
        self._config, self._problems = _merge_settings(file_config, self._applied_settings)

    @property
    def current(self) -> Config:
        """The effective configuration. It is the same object until a setting changes."""
        self._refresh()
        return self._config

    def problems(self) -> list[str]:
        """Return messages about the file's keys that the cluster overrides, and about values that do not work here."""
        self._refresh()
        return self._problems

    async def run(self, configure: Callable[[Config], None]) -> None:
        """Pass each new configuration to `configure` and save it, until cancelled."""
        last_configured = None
        with subscribe_to_signals(self._replica.changed) as changed:
            while True:
                changed.clear()
                if self.current is not last_configured:
                    last_configured = self.current
                    configure(last_configured)
                    await self._save()
                await changed.wait()

    def _refresh(self) -> None:
        """Recompute the effective configuration if the replicated state has newer settings than the applied ones."""
        state = self._replica.state
        lineage = self._lineage()
        applied = self._applied_settings
        # Revision 0 means that this node has not received any cluster state yet.
        if not state.revision:
            return
        values = read_stored_values(state)
        # Revisions are comparable only within one Raft log (lineage). The settings of another log always apply.
        if applied and applied.lineage == lineage:
            is_state_older = state.revision < applied.revision
            if is_state_older or values == applied.values:
                return
        self._applied_settings = AppliedSettings(values, lineage, state.revision)
        self._config, self._problems = _merge_settings(self._file_config, self._applied_settings)

    async def _save(self) -> None:
        """Write the applied settings to the data directory, for the next start of the agent."""
        if self._applied_settings is not None:
            try:
                await asyncio.to_thread(
                    write_atomically, self._file_config.data_dir / FILE_NAME, json.encode(self._applied_settings)
                )
            except OSError as error:  # the log has the values too, and a failing disk is reported elsewhere
                log.warning("settings_not_saved", error=str(error))


def read_stored_values(state: ClusterState) -> dict[str, str]:
    """Return the cluster settings that have been set, in TOML syntax."""
    return {name: stored.value.value for name, stored in state.tables[SETTINGS].objects.items()}


def load_applied_config(file_config: Config) -> Config:
    """Return the effective configuration that this host's agent last used. The agent need not be running."""
    config, _problems = _merge_settings(file_config, _read_applied(file_config))
    return config


def _read_applied(file_config: Config) -> AppliedSettings | None:
    """Read the cluster settings that the agent last saved, or return None if the file is missing or damaged."""
    try:
        return json.decode((file_config.data_dir / FILE_NAME).read_bytes(), type=AppliedSettings)
    except (OSError, MsgspecError):
        return None


def _merge_settings(file_config: Config, applied: AppliedSettings | None) -> tuple[Config, list[str]]:
    """Merge the cluster's settings into the file's, and return the result with a list of problem messages.

    An invalid setting is reported and skipped, and the other settings still apply.
    """
    if applied is None:
        return file_config, []

    parsed = {}
    problems = []
    for key, text in applied.values.items():
        try:
            parsed[key] = cluster_keys.parse_value(key, text)
        except cluster_keys.BadSetting:
            problems.append(f"this version does not understand the cluster setting {key}: upgrade this node")

    config = cluster_keys.replace_values(file_config, parsed)
    if config.api.public and "listen" not in file_config.api.model_fields_set:
        config = _open_api(config)
    problems += [f"with the cluster's settings, {key} {message}" for key, message in find_rule_violations(config)]
    if overridden := _find_overridden(file_config, config):
        problems.append(
            f"the cluster's settings override {', '.join(overridden)} in {file_config.file} or its --set: remove that "
            f"and restart the agent, or adopt this node's choice with: {cluster_keys.format_set_command(overridden)}"
        )
    return config, problems


def _open_api(config: Config) -> Config:
    """Return a configuration whose API listens on all addresses. An IPv4 node stays closed over IPv6."""
    has_ipv6_peers = any(":" in address.host for address in (config.address, config.advertise) if address)
    listen = Address("::" if has_ipv6_peers else "0.0.0.0", config.api.listen.port)  # nosec B104 # an admin's choice
    return config.model_copy(update={"api": config.api.model_copy(update={"listen": listen})})


def _find_overridden(file_config: Config, effective: Config) -> Mapping[str, str]:
    """Return the keys and values that the file sets explicitly, but for which the cluster has another value."""
    file_values = cluster_keys.extract_values(file_config)
    return {key: text for key, text in file_values.items() if text != format_toml_value(attrgetter(key)(effective))}
