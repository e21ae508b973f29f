"""Routes for the cluster's settings."""

import asyncio
from collections.abc import Mapping
from functools import cache
from operator import attrgetter
from typing import Any

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.schema.settings import SettingsChange, SettingView
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.settings import SETTINGS, Setting
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.node.config import Config
from swarmlet.node.config.cluster_keys import CLUSTER_KEYS, DEFAULTS, BadSetting, check_key, parse_value, replace_values
from swarmlet.node.config.live import read_stored_values
from swarmlet.node.config.loader import field_descriptions
from swarmlet.node.config.rules import find_rule_violations
from swarmlet.node.config.values import format_toml_value
from swarmlet.workloads.admission.ports import find_port_owner
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal

routes = Routes()


@routes.view(endpoints.LIST_SETTINGS)
async def list_settings(snapshot: ClusterSnapshot, _call: Call) -> list[SettingView]:
    """List the cluster's settings with their values, defaults and descriptions."""
    stored = read_stored_values(snapshot.state)
    views = []
    for key, description in sorted((await asyncio.to_thread(_describe_keys)).items()):
        default = "" if DEFAULTS[key] is None else format_toml_value(DEFAULTS[key])
        value = stored.get(key, default)
        views.append(SettingView(key=key, value=value, default=default, is_set=key in stored, description=description))
    return views


@routes.handle(endpoints.CHANGE_SETTINGS)
async def change_settings(call: Call[SettingsChange]) -> WriteReply:
    """Set cluster settings, or return them to their defaults. Every node applies them without a restart."""
    raw_values = call.body.values
    live_config = call.agent.config

    def build(state: ClusterState) -> Transaction:
        try:
            values = _parse_values(raw_values)
            _check_result(state, live_config.current, values)
        except BadSetting as error:
            raise AdmissionError(AdmissionRefusal(rule="bad-setting", object=SETTINGS, message=str(error))) from error
        losses = []
        for key in values:
            stored = state.tables[SETTINGS].objects.get(key)
            if stored is not None and values[key] is None:
                text = f"The setting {key} returns from {stored.value.value} to its default."
                losses.append(Loss(kind=LossKind.SETTING, subject=key, text=text))
        call.declare_losses(losses)
        return _plan_change(state, values)

    return await call.commit(build)


@cache
def _describe_keys() -> dict[str, str]:
    """Return the description of each cluster key. This reads and parses source code."""
    by_section = {section: field_descriptions(section) for section in set(CLUSTER_KEYS.values())}
    descriptions = {}
    for key, section in CLUSTER_KEYS.items():
        field_name = key.rpartition(".")[2]
        descriptions[key] = by_section[section][field_name]
    return descriptions


def _parse_values(texts: Mapping[str, str | None]) -> dict[str, Any]:
    """Validate the keys and parse their values. A value of None, which resets the key, stays None."""
    for key in texts:
        check_key(key)
    values = {}
    for key, text in texts.items():
        values[key] = None if text is None else parse_value(key, text)
    return values


def _check_result(state: ClusterState, before: Config, values: Mapping[str, Any]) -> None:
    """Raise `BadSetting` if the change contradicts another key or a service's port, or names an unknown node."""
    unchanged_values = {key: attrgetter(key)(before) for key in CLUSTER_KEYS if key not in values}
    new_values = {key: value for key, value in values.items() if value is not None}
    after = replace_values(before, unchanged_values | new_values)

    # Each check below rejects only problems that this change introduces, not problems that already exist.
    earlier_violations = set(find_rule_violations(before))
    for key, message in find_rule_violations(after):
        if (key, message) not in earlier_violations:
            raise BadSetting(f"{key}: {message}")

    members = sorted(stored.value.name for stored in state.identities.values() if not stored.value.is_removed)
    unknown_nodes = set(after.ingress.nodes) - set(before.ingress.nodes) - set(members)
    if unknown_nodes:
        raise BadSetting(f"ingress.nodes: {min(unknown_nodes)} is not a node: write one of {format_name_list(members)}")

    for name in ("http_port", "https_port"):
        port = getattr(after.ingress, name)
        if port != getattr(before.ingress, name) and (owner := find_port_owner(state, state.services, [port])):
            raise BadSetting(f"ingress.{name}: {owner} publishes port {port}: change that service, or write another")


def _plan_change(state: ClusterState, values: Mapping[str, Any]) -> Transaction:
    """Return the transaction that stores the changed settings, and deletes those whose value is None."""
    steps = []
    summaries = []
    for key, value in values.items():
        before = state.tables[SETTINGS].objects.get(key)
        after = None if value is None else Setting(name=key, value=format_toml_value(value))
        if after is None and before is not None:
            steps.append(before.build_delete())
            summaries.append(f"unset {key}")
        elif after is not None and (before is None or before.value != after):
            steps.append(build_write(after, before))
            summaries.append(f"set {key} = {after.value}")
    return merge_all(steps, ", ".join(summaries))
