"""Structured reasons for rejecting a change, shared by the API and the CLI, and lookups that raise them."""

from collections.abc import Mapping, Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.objects import NODES, SERVICES, STACKS, Service, Stack
from swarmlet.model.quantities import format_name_list
from swarmlet.model.service.job import JOB_RUNS, JobRun, RunId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned

REFUSALS_MAX = 100
"""The most refusals that one error carries. A single stack could have a thousand port conflicts."""


class RefusalKind(StrEnum):
    """The category of a rejection: invalid, conflict, not found or forbidden."""

    INVALID = "invalid"
    """The request itself is invalid."""
    CONFLICT = "conflict"
    """The request conflicts with the current state and may succeed later."""
    UNKNOWN = "unknown"
    """The object does not exist."""
    FORBIDDEN = "forbidden"
    """The caller lacks the required permission."""


class AdmissionRefusal(Struct, frozen=True):
    """One reason why a change was rejected."""

    rule: str
    """A machine-readable rule name, such as `port-taken`."""
    object: str
    """The store key of the affected object, such as `services/shop.web`."""
    message: str
    """The cause and how to fix it."""
    kind: RefusalKind = RefusalKind.INVALID
    key: str = ""
    """The offending Compose key, such as `ports.8080`."""
    file: str = ""
    line: int = 0
    """Line and column count from 1; 0 means unknown."""
    column: int = 0
    scoped_message: str = ""
    """Replaces a `message` that names other objects, for callers who may not see all stacks."""
    allow_command: str = ""
    """The command with which an admin can grant an exception, if a policy refuses the change."""
    violation: str = ""
    """What the service does that this exception would allow, such as `it adds SYS_ADMIN`."""

    def with_position(self, file: str, line: int, column: int) -> "AdmissionRefusal":
        """Return a copy with its position in the source file."""
        return replace(self, file=file, line=line, column=column)

    def __str__(self) -> str:
        return escape_unprintable(
            f"{self.file}:{self.line}:{self.column}: {self.message}" if self.line else self.message
        )


class AdmissionError(SwarmletError):
    """A change was rejected; `refusals` lists the reasons."""

    def __init__(self, *refusals: AdmissionRefusal) -> None:
        more = f" (and {len(refusals) - 1} more)" if len(refusals) > 1 else ""
        super().__init__(f"{refusals[0]}{more}")
        self.refusals = refusals[:REFUSALS_MAX]


def not_found_error(kind: str, key: str, name: str, existing_names: Sequence[str]) -> AdmissionError:
    """Build the error for a missing object of a kind such as "service". It lists the names that do exist."""
    return _refuse_unknown(kind, key, f"there is no {kind} '{name}'", existing_names)


def _refuse_unknown(kind: str, key: str, cause: str, existing_names: Sequence[str]) -> AdmissionError:
    message = f"{cause}; there is {format_name_list(existing_names) or 'none at all'}"
    return AdmissionError(AdmissionRefusal(f"unknown-{kind}", key, message, RefusalKind.UNKNOWN, scoped_message=cause))


def resolve_node_id(name: str, nodes: Mapping[NodeId, tuple[str, bool]]) -> NodeId:
    """Resolve a node id or name, preferring the node that is up. `nodes` maps ids to (name, is up)."""
    if name in nodes:
        return NodeId(name)

    known_names = set()
    matching_ids = []
    up_ids = []
    for id_, (node_name, is_up) in nodes.items():
        known_names.add(node_name)
        if node_name == name:
            matching_ids.append(id_)
            if is_up:
                up_ids.append(id_)

    if not matching_ids:
        raise not_found_error("node", NODES + name, name, sorted(known_names))
    if len(matching_ids) == 1:
        return matching_ids[0]
    if len(up_ids) == 1:
        return up_ids[0]
    message = f"several nodes are called '{name}': name one by its id, {' or '.join(sorted(matching_ids))}"
    raise AdmissionError(AdmissionRefusal("ambiguous-node", NODES + name, message))


# Lookups in the committed state that raise `AdmissionError` for unknown names


def require_service(state: ClusterState, service: ServiceId) -> Versioned[Service]:
    """Return the stored service, or raise `AdmissionError` listing the existing ones."""
    stored = state.services.get(service)
    if stored is None:
        member_ids = [id_ for id_, stored in sorted(state.services.items()) if stored.value.stack == StackName(service)]
        # The user may have named a stack instead of one of its services.
        if member_ids:
            cause = f"'{service}' is a stack, name one of its services"
            raise _refuse_unknown("service", SERVICES + service, cause, member_ids)
        raise not_found_error("service", SERVICES + service, service, sorted(state.services))
    return stored


def require_job(state: ClusterState, service: ServiceId) -> Versioned[Service]:
    """Return the stored job service, or raise `AdmissionError` listing the existing jobs."""
    stored = state.services.get(service)
    if stored is None or stored.value.spec.job is None:
        job_ids = sorted(id_ for id_, stored in state.services.items() if stored.value.spec.job is not None)
        raise not_found_error("job", SERVICES + service, service, job_ids)
    return stored


def require_job_run(state: ClusterState, run: RunId) -> Versioned[JobRun]:
    """Return the stored job run, or raise `AdmissionError`."""
    stored = state.job_runs.get(run)
    if stored is None:
        message = f"no run has the id '{run}', or it has been pruned; specify a job as STACK.JOB: see 'swarmlet job ls'"
        raise AdmissionError(AdmissionRefusal("unknown-run", JOB_RUNS + run, message, RefusalKind.UNKNOWN))
    return stored


def require_stack(state: ClusterState, stack: StackName) -> Versioned[Stack]:
    """Return the stored stack, or raise `AdmissionError` listing the existing ones."""
    stored = state.stacks.get(stack)
    if stored is None:
        raise not_found_error("stack", STACKS + stack, stack, sorted(state.stacks))
    return stored
