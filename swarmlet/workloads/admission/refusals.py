"""Why a change of the desired state is refused: as data, so that the API and the command line phrase it once."""

from collections.abc import Mapping, Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.errors import SwarmletError, one_line
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.objects import NODES, SERVICES, STACKS, Service, Stack
from swarmlet.model.service.job import JOB_RUNS, JobRun, RunId
from swarmlet.model.state import ClusterState, Versioned

REFUSALS_MAX = 100
"""A stack may want a thousand ports of others: nobody reads that."""
NAMES_SHOWN_MAX = 10


class RefusalKind(StrEnum):
    INVALID = "invalid"
    """It is refused for what it says."""
    IN_THE_WAY = "in-the-way"
    """Something else has what it needs, or is not over: the same may be admitted later."""
    UNKNOWN = "unknown"
    """What it is about is not there."""
    FORBIDDEN = "forbidden"
    """The same would be admitted from somebody with more rights."""


class AdmissionRefusal(Struct, frozen=True):
    rule: str
    """A word for programs: `port-taken`."""
    object: str
    """The key in the store of what would change: `services/shop.web`."""
    message: str
    """The cause, and what to write or to do instead."""
    kind: RefusalKind = RefusalKind.INVALID
    key: str = ""
    """What of the object is refused, as a Compose file calls it: `ports.8080`."""
    file: str = ""
    line: int = 0
    """And column: from 1; 0 where it is not known where somebody wrote it."""
    column: int = 0

    def at(self, file: str, line: int, column: int) -> "AdmissionRefusal":
        return replace(self, file=file, line=line, column=column)

    def __str__(self) -> str:
        return one_line(f"{self.file}:{self.line}:{self.column}: {self.message}" if self.line else self.message)


class Refused(SwarmletError):
    """A change that can't be made as it was asked for, with all that speaks against it."""

    def __init__(self, *refusals: AdmissionRefusal) -> None:
        more = f" (and {len(refusals) - 1} more)" if len(refusals) > 1 else ""
        super().__init__(f"{refusals[0]}{more}")
        self.refusals = refusals[:REFUSALS_MAX]


def unknown(what: str, key: str, name: str, known: Sequence[str]) -> Refused:
    """`what`: in the singular. `key`: of its object, if there were one."""
    return Refused(
        AdmissionRefusal(f"unknown-{what}", key, f"there is no {what} '{name}'; {among(known)}", RefusalKind.UNKNOWN)
    )


def named_node(name: str, nodes: Mapping[NodeId, tuple[str, bool]]) -> NodeId:
    """By id or name; of several that share a name, the one that is up. `nodes`: their names, and whether they are."""
    if name in nodes:
        return NodeId(name)
    called = sorted(node for node, (its_name, _) in nodes.items() if its_name == name)
    if not called:
        raise unknown("node", NODES + name, name, sorted({its_name for its_name, _ in nodes.values()}))
    meant = called if len(called) == 1 else [node for node in called if nodes[node][1]]
    if len(meant) != 1:
        message = f"several nodes are called '{name}': name one by its id, {' or '.join(called)}"
        raise Refused(AdmissionRefusal("ambiguous-node", NODES + name, message))
    return meant[0]


def among(known: Sequence[str]) -> str:
    return f"there is {named(known) or 'none at all'}"


def named(names: Sequence[str]) -> str:
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (", …" if len(names) > NAMES_SHOWN_MAX else "")


# What somebody names, from the agreed state; or who there is instead, as `Refused`


def known_service(state: ClusterState, service: ServiceId) -> Versioned[Service]:
    found = state.services.get(service)
    if found is None:
        of_stack = [id_ for id_, each in sorted(state.services.items()) if each.value.stack == StackName(service)]
        if of_stack:
            message = f"'{service}' is a stack, name one of its services; {among(of_stack)}"
            raise Refused(AdmissionRefusal("unknown-service", SERVICES + service, message, RefusalKind.UNKNOWN))
        raise unknown("service", SERVICES + service, service, sorted(state.services))
    return found


def known_job(state: ClusterState, service: ServiceId) -> Versioned[Service]:
    found = state.services.get(service)
    if found is None or found.value.spec.job is None:
        known = sorted(id_ for id_, each in state.services.items() if each.value.spec.job is not None)
        raise unknown("job", SERVICES + service, service, known)
    return found


def known_run(state: ClusterState, run: RunId) -> Versioned[JobRun]:
    found = state.job_runs.get(run)
    if found is None:
        message = (
            f"no run has the id '{run}', or it is forgotten by now; a job is written STACK.JOB: see 'swarmlet job ls'"
        )
        raise Refused(AdmissionRefusal("unknown-run", JOB_RUNS + run, message, RefusalKind.UNKNOWN))
    return found


def known_stack(state: ClusterState, stack: StackName) -> Versioned[Stack]:
    found = state.stacks.get(stack)
    if found is None:
        raise unknown("stack", STACKS + stack, stack, sorted(state.stacks))
    return found
