"""Parse a service's lifecycle keys: dependencies, profiles, restart policy and stop behaviour."""

import re

from swarmlet.errors import shown
from swarmlet.model.signals import signal_number
from swarmlet.model.spec import (
    DependencyCondition,
    RestartCondition,
    RestartPolicy,
)
from swarmlet.workloads.compose import scalars as read
from swarmlet.workloads.compose.forms import as_mapping, resolved, text_of, unless_both_mappings
from swarmlet.workloads.compose.keys import (
    EMPTY,
    Fields,
    Section,
    each,
    each_named,
    elsewhere,
    key,
    needed,
    unsupported,
    warned,
)
from swarmlet.workloads.compose.marks import Mapping, MappingEntry, Node, Scalar
from swarmlet.workloads.compose.reading import StackReading, refused

ATTEMPTS_MAX = 1_000_000
_CONDITIONS = {
    "any": RestartCondition.ALWAYS,
    "on-failure": RestartCondition.ON_FAILURE,
    "none": RestartCondition.NEVER,
}
_OF_RESTART = {"always": "any", "unless-stopped": "any", "no": "none"}
"""Maps values of `restart`, which users also put in `restart_policy`, to that key's conditions."""
_HOOK = "[].command [].user [].privileged [].working_dir [].environment"


class Dependency(Fields):
    """The keys of one `depends_on` entry."""

    condition = needed(read.one_of(*DependencyCondition), "service_started")
    required = key(read.boolean, True)
    restart = key(read.boolean, False)


def _dependencies(node: Node, reading: StackReading) -> dict[str, Dependency]:
    """Parse `depends_on` into dependencies by service name."""
    if isinstance(node, Mapping):
        return each_named(node, lambda entry: Dependency(entry.value, reading), reading)
    return dict(each(lambda item: (read.string(item), Dependency(_started(item), reading)))(node, reading))


def _started(item: Node) -> Node:
    condition = Scalar(item.place, item.path, DependencyCondition.STARTED, plain=True)
    return Mapping(item.place, item.path, (MappingEntry("condition", item.place, condition),))


class Extends(Fields):
    """The keys of a service's `extends`."""

    service = needed(read.string, "base")
    file = key(read.string, "", moved=resolved)


def _condition(node: Node, reading: StackReading) -> RestartCondition:
    value = read.text(node)
    equivalent = _OF_RESTART.get(value)
    if equivalent is not None:
        reading.warn(node, f"{shown(value)} is a word of 'restart', taken as {equivalent}")
    return _CONDITIONS[equivalent or read.one_of(*_CONDITIONS)(node)]


class RestartPolicyFields(Section[RestartPolicy]):
    """The keys of `deploy.restart_policy`, with Compose's defaults."""

    model = RestartPolicy
    condition = key(_condition, RestartCondition.ALWAYS)
    attempts_max = key(read.integer(0, ATTEMPTS_MAX), 0, name="max_attempts")
    delay = warned(
        "has no effect, restarts wait longer each time: from under a second to minutes", reader=read.duration
    )
    window = warned("has no effect, a task has proven itself when it was healthy for a while", reader=read.duration)


def _restart(node: Node) -> RestartPolicy:
    value = read.text(node)
    condition, colon, attempts = value.partition(":")
    if condition not in (*_OF_RESTART, "on-failure") or (colon and condition != "on-failure"):
        choices = "always, unless-stopped, on-failure, on-failure:5 or no"
        raise refused(node, f"cannot be {shown(value)}, write {choices}")
    if colon and not (re.fullmatch("[0-9]{1,7}", attempts) and 1 <= int(attempts) <= ATTEMPTS_MAX):
        raise refused(node, f"{shown(attempts)} is no number of restarts, write on-failure:1 to {ATTEMPTS_MAX}")
    return RestartPolicy(condition=_CONDITIONS[_OF_RESTART.get(condition, condition)], attempts_max=int(attempts or 0))


def _signal(node: Node) -> int:
    if (number := signal_number(read.text(node))) is None:
        raise refused(node, f"{shown(read.text(node))} is no signal, write one of signal(7), like SIGINT")
    return number


class Lifecycle(Fields):
    """The service keys that control when tasks start, stop and restart."""

    extends = elsewhere(replaces=unless_both_mappings, below=Extends)
    profiles = key(
        each(read.matching(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*", "is no name for a profile, write letters, digits and _ . -")),
        (),
        unique=text_of,
    )
    depends_on = key(_dependencies, EMPTY, form=as_mapping(_started), below=Dependency, suffix=".*")
    restart = key(_restart, None)
    stop_grace_period_s = key(read.duration, 10.0, name="stop_grace_period")
    stop_signal = key(_signal, 0)
    pre_start = unsupported(
        "write what runs before as a service, and 'depends_on' it: service_completed_successfully", _HOOK
    )
    post_start = unsupported("remove it and do it in the image's entry point", _HOOK)
    pre_stop = unsupported("remove it and handle the stop signal in the program", _HOOK)
