"""Parse a service's lifecycle keys: dependencies, profiles, restart policy and stop behaviour."""

import re

from swarmlet.compose import scalars as read
from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    ConvertibleMapping,
    ignored_key,
    key,
    list_reader,
    read_named_entries,
    required_key,
    unparsed_key,
    unsupported_key,
)
from swarmlet.compose.normalization import (
    names_to_mapping,
    replace_unless_both_mappings,
    resolve_relative_path,
    scalar_text,
)
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.yaml_nodes import Mapping, MappingEntry, Node, Scalar, Sequence, get_mapping_value
from swarmlet.errors import quote_for_message
from swarmlet.model.signals import signal_number
from swarmlet.model.spec import (
    DependencyCondition,
    RestartCondition,
    RestartPolicy,
)
from swarmlet.model.warnings import WarningKind

ATTEMPTS_MAX = 1_000_000
ALL_PROFILES = "*"
_CONDITIONS = {
    "any": RestartCondition.ALWAYS,
    "on-failure": RestartCondition.ON_FAILURE,
    "none": RestartCondition.NEVER,
}
_RESTART_TO_CONDITION = {"always": "any", "unless-stopped": "any", "no": "none"}
"""The `restart_policy.condition` that is equivalent to each value of `restart`. Users often confuse the two."""
_HOOK_KEYS = "[].command [].user [].privileged [].working_dir [].environment"
"""The keys within the items of a lifecycle hook such as `post_start`, all of which are unsupported."""


class DependsOnFields(ComposeMapping):
    """The keys of one `depends_on` entry."""

    condition = required_key(read.one_of(*DependencyCondition), example="service_started")
    """`service_started`, `service_healthy` ([no earlier than in
    Docker](../guides/pods.md#wait-for-a-healthy-dependency)), or `service_completed_successfully`, which runs the
    dependency to completion before each new revision of its dependents. Required.
    """
    required = key(read.boolean, True)
    """`false` allows the dependency to be absent or to fail."""
    restart = key(read.boolean, False)
    """`true` also replaces this service's tasks when the dependency gets a new revision."""


def _read_dependencies(node: Node, context: ParseContext) -> dict[str, DependsOnFields]:
    """Parse `depends_on` into dependencies by service name."""
    if isinstance(node, Mapping):
        return read_named_entries(node, lambda entry: DependsOnFields(entry.value, context), context)

    def read_short_item(item: Node) -> tuple[str, DependsOnFields]:
        return read.string(item), DependsOnFields(_default_dependency_node(item), context)

    return dict(list_reader(read_short_item)(node, context))


def _default_dependency_node(item: Node) -> Node:
    """Return the long-syntax mapping that a bare service name in `depends_on` stands for."""
    defaults = {"condition": DependencyCondition.STARTED.value, "required": "true"}
    entries = []
    for name, text in defaults.items():
        value = Scalar(item.place, item.path, text, plain=True)
        entries.append(MappingEntry(name, item.place, value))
    return Mapping(item.place, item.path, tuple(entries))


class ExtendsFields(ComposeMapping):
    """The keys of a service's `extends`."""

    service = required_key(read.string, example="base")
    """The service to inherit from. Required."""
    file = key(read.string, "", rebase_path=resolve_relative_path, empty=EmptyRule.OPTIONAL)
    """Its file, if not this one."""


def _read_restart_condition(node: Node, context: ParseContext) -> RestartCondition:
    """Parse `restart_policy.condition`. The values of the `restart` key are accepted with a warning."""
    value = read.scalar_as_text(node)
    equivalent = _RESTART_TO_CONDITION.get(value)
    if equivalent is not None:
        context.warn(
            WarningKind.RESTART_CONDITION,
            node,
            f"{quote_for_message(value)} is a value for 'restart', treated as {equivalent}",
        )
    return _CONDITIONS[equivalent or read.one_of(*_CONDITIONS)(node)]


class RestartPolicyFields(ConvertibleMapping[RestartPolicy]):
    """The keys of `deploy.restart_policy`, with Compose's defaults."""

    model = RestartPolicy
    condition = key(_read_restart_condition, RestartCondition.ALWAYS, empty=EmptyRule.OPTIONAL)
    """`any` (the default), `on-failure` or `none`."""
    attempts_max = key(read.integer(0, ATTEMPTS_MAX), 0, name="max_attempts")
    """Consecutive starts before giving up. Default: unlimited."""
    delay = ignored_key(
        "has no effect, restarts use exponential backoff: from under a second to minutes", reader=read.duration
    )
    window = ignored_key(
        "has no effect, a task counts as stable once it has been healthy for a while", reader=read.duration
    )


def _read_restart(node: Node) -> RestartPolicy:
    """Parse `restart`, such as `always` or `on-failure:5`."""
    value = read.scalar_as_text(node)
    condition, colon, attempts = value.partition(":")
    is_known_condition = condition in (*_RESTART_TO_CONDITION, "on-failure")
    has_misplaced_count = colon and condition != "on-failure"
    if not is_known_condition or has_misplaced_count:
        choices = "always, unless-stopped, on-failure, on-failure:5 or no"
        raise compose_error_at(node, f"cannot be {quote_for_message(value)}, write {choices}")
    is_valid_count = re.fullmatch("[0-9]{1,7}", attempts) and 1 <= int(attempts) <= ATTEMPTS_MAX
    if colon and not is_valid_count:
        raise compose_error_at(
            node,
            f"{quote_for_message(attempts)} is not a valid number of restarts, write on-failure:1 to {ATTEMPTS_MAX}",
        )
    return RestartPolicy(
        condition=_CONDITIONS[_RESTART_TO_CONDITION.get(condition, condition)], attempts_max=int(attempts or 0)
    )


def _read_signal(node: Node) -> int:
    if (number := signal_number(read.scalar_as_text(node))) is None:
        raise compose_error_at(
            node,
            (
                f"{quote_for_message(read.scalar_as_text(node))} is not a valid signal, write one of signal(7), like "
                "SIGINT"
            ),
        )
    return number


def is_service_enabled(service: Node, active: frozenset[str]) -> bool:
    """Return whether an unparsed service has no profiles, or one that is active."""
    node = get_mapping_value(service, "profiles")
    profiles = set(map(scalar_text, node.items)) if isinstance(node, Sequence) else set()
    return not profiles or ALL_PROFILES in active or bool(profiles & active)


class LifecycleFields(ComposeMapping):
    """The service keys that control when tasks start, stop and restart."""

    extends = unparsed_key(replace_if=replace_unless_both_mappings, nested_fields=ExtendsFields)
    """A service whose keys to inherit: its name, or a mapping."""
    profiles = key(
        list_reader(
            read.pattern_reader(
                r"[a-zA-Z0-9][a-zA-Z0-9_.-]*", "is not a valid profile name, write letters, digits and _ . -"
            )
        ),
        (),
        item_identity=scalar_text,
        empty=EmptyRule.COLLECTION,
    )
    """Deploy the service only if one of these [profiles](#profiles) is enabled."""
    depends_on = key(
        _read_dependencies,
        EMPTY,
        normalize=names_to_mapping(_default_dependency_node),
        nested_fields=DependsOnFields,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """Services that must start first: names, or a mapping with conditions."""
    restart = key(_read_restart, None, empty=EmptyRule.OPTIONAL)
    """`always`, `unless-stopped` (the same), `on-failure[:times]` or `no`. By default, servers and failures restart."""
    stop_grace_period_s = key(read.duration, 10.0, name="stop_grace_period")
    """How long a task has to exit before it is killed. Default: 10s."""
    stop_signal = key(_read_signal, 0, empty=EmptyRule.ABSENT)
    """Default: the image's stop signal, or SIGTERM."""
    pre_start = unsupported_key(
        "write the step as a separate service, and 'depends_on' it: service_completed_successfully", _HOOK_KEYS
    )
    post_start = unsupported_key("remove it and do it in the image's entry point", _HOOK_KEYS)
    pre_stop = unsupported_key("remove it and handle the stop signal in the program", _HOOK_KEYS)
