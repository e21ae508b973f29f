"""Services that share a pod (`x-swarmlet.pod`), or one that has its pods for itself: which of them run before the
others, whether the pod as a whole comes to an end, and how their pods are merged into one with a container each.

Rules: who ends and is waited for becomes an init container, unless it waits for one that is none itself, since those
start only when all init containers have ended. One container at least is no init container.
What one member asks of nodes, all ask; a taint is tolerated where all tolerate it; of numbers the largest counts; what
a pod has one of is the first one's.
"""

from collections.abc import Sequence
from functools import reduce
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.bonds import awaited_by
from swarmlet.model.service.container import Namespace
from swarmlet.model.spec import Mode, RestartCondition, ServiceSpec
from swarmlet.workloads.kubernetes.document import Document, Notes
from swarmlet.workloads.kubernetes.names import REVISION_ANNOTATION, ServiceNames


class PodMember(Struct, frozen=True):
    """A service, beside those that share its pods."""

    spec: ServiceSpec
    names: ServiceNames
    notes: Notes
    is_awaited: bool
    """Others start when its tasks have ended well."""

    @property
    def ends(self) -> bool:
        return self.is_awaited or self.spec.template.restart.condition is RestartCondition.NEVER


class Group(Struct, frozen=True):
    """All members of one pod."""

    inits: tuple[PodMember, ...]
    """Those that run before the rest, one after the other."""
    rest: tuple[PodMember, ...]
    """The most important one first; never empty."""

    @property
    def first(self) -> PodMember:
        """It speaks for the pod where only one can, by the pod's name where that has one."""
        first = self.rest[0]
        return replace(first, names=first.names.of_pod())

    @property
    def members(self) -> tuple[PodMember, ...]:
        """In the order in which they are merged."""
        return (*self.rest, *self.inits)

    @property
    def ends(self) -> bool:
        """Of a global one the pods run for ever: no Job has one on each node."""
        return self.first.spec.mode is not Mode.GLOBAL and all(each.ends for each in self.rest)

    @property
    def is_job(self) -> bool:
        return self.ends or self.first.spec.job is not None


def group_of(members: Sequence[PodMember]) -> Group:
    """`members` are sorted, the most important first."""
    own = {each.spec.name for each in members}
    awaited = {name for each in members for name in awaited_by(each.spec)}
    if any(not each.ends for each in members):
        awaited |= {each.spec.name for each in members if each.is_awaited}
    left = [each for each in members if each.ends and each.spec.name in awaited]
    inits: list[PodMember] = []
    while ready := [each for each in left if not each.spec.depends_on.keys() & own - {one.spec.name for one in inits}]:
        inits.append(ready[0])
        left.remove(ready[0])
    return Group(tuple(inits), tuple(each for each in members if each not in inits))


def note_what_is_shared(group: Group) -> None:
    """Here each member has its own, in one pod as well."""
    hostname = next((name for each in group.members if (name := each.spec.template.options.hostname)), "")
    for each in group.members if len(group.members) > 1 else ():
        options = each.spec.template.options
        own = options.hostname
        each.notes.add_if(own and own != hostname, "hostname", f"all members of a pod have the same there: {hostname}")
        for key, is_said in (
            ("pid", Namespace.PID in options.host_namespaces),
            ("ipc", Namespace.IPC in options.host_namespaces),
            ("group_add", options.group_add),
            ("sysctls", options.sysctls),
        ):
            each.notes.add_if(is_said, key, "holds for all members of its pod there")


def merged(pods: Sequence[Document]) -> Document:
    """Of one or several pod templates, each of one container."""
    if len(pods) == 1:
        return pods[0]
    result: Document = reduce(_merged, pods)
    revisions = [each["metadata"]["annotations"][REVISION_ANNOTATION] for each in pods]
    result["metadata"]["annotations"][REVISION_ANNOTATION] = ".".join(revisions)
    spec = result["spec"]
    tolerated = [each["spec"].get("tolerations", []) for each in pods]
    common = [one for one in tolerated[0] if all(one in others for others in tolerated)]
    spec.pop("tolerations", None)
    if common:
        spec["tolerations"] = common
    nodes = spec.get("affinity", {}).get("nodeAffinity", {})
    if required := nodes.get("requiredDuringSchedulingIgnoredDuringExecution"):
        # Several terms would mean: any of them.
        expressions = [one for term in required["nodeSelectorTerms"] for one in term["matchExpressions"]]
        required["nodeSelectorTerms"] = [{"matchExpressions": expressions}]
    if sysctls := spec.get("securityContext", {}).get("sysctls"):
        spec["securityContext"]["sysctls"] = list({each["name"]: each for each in reversed(sysctls)}.values())[::-1]
    return result


def _merged(one: Any, other: Any) -> Any:
    if isinstance(one, dict) and isinstance(other, dict):
        both = {key: _merged(one[key], other[key]) for key in one.keys() & other.keys()}
        return {**one, **other, **both}
    if isinstance(one, list) and isinstance(other, list):
        return [*one, *(each for each in other if each not in one)]
    if isinstance(one, int | float) and isinstance(other, int | float):
        return max(one, other)
    return one
