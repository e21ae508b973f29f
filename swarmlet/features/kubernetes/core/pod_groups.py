"""Combine services that share a pod (`x-swarmlet.pod`) into one Kubernetes pod with a container each.

A member that runs to completion and that others wait for becomes an init container. The exception is a member that
depends on a regular container, since those start only after all init containers. At least one container stays regular.

When pod templates are merged, all node requirements apply, a taint is tolerated only if all members tolerate it, the
largest number wins, and other single values come from the first member.
"""

from collections.abc import Sequence
from functools import reduce
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.features.kubernetes.core.document import BREAKS, LOSES_PROTECTION, Document, ExportNotes
from swarmlet.features.kubernetes.core.facts import UNINSPECTED, ClusterFacts
from swarmlet.features.kubernetes.core.names import REVISION_ANNOTATION, KubernetesNames
from swarmlet.model.image_facts import ImageFacts
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.revision_links import init_dependencies
from swarmlet.model.service.container import Namespace
from swarmlet.model.spec import RestartCondition, ServiceMode, ServiceSpec


class PodMember(Struct, frozen=True):
    """A service that is exported as one container of a Kubernetes pod."""

    spec: ServiceSpec
    names: KubernetesNames
    notes: ExportNotes
    is_awaited: bool
    """Whether other services wait for this one to complete successfully."""
    options: ExportOptions
    facts: ClusterFacts

    @property
    def image(self) -> ImageFacts:
        """The facts about the service's image."""
        return self.facts.images.get(self.spec.template.image, UNINSPECTED)

    def note_lost_protection(self, key: str, subject: str, loss: str) -> bool:
        """Warn that a route or workload loses a protection in Kubernetes, and return whether to export it anyway."""
        if self.options.allow_unprotected:
            self.notes.add(key, f"{subject} {loss}", LOSES_PROTECTION)
        else:
            self.notes.add(key, f"{subject} is omitted, since it {loss} (see --allow-unprotected)", BREAKS)
        return self.options.allow_unprotected

    @property
    def runs_to_completion(self) -> bool:
        """Whether the service is meant to exit rather than keep running."""
        return self.is_awaited or self.spec.template.restart.condition is RestartCondition.NEVER


class PodGroup(Struct, frozen=True):
    """The services that form one Kubernetes pod."""

    init_members: tuple[PodMember, ...]
    """The members that become init containers, in execution order."""
    regular_members: tuple[PodMember, ...]
    """The regular containers, highest priority first. Never empty."""

    @property
    def name(self) -> str:
        """The Kubernetes name of the pod, which is unique in its stack."""
        return self.primary_member.names.name

    @property
    def primary_member(self) -> PodMember:
        """The member that supplies pod-wide settings, renamed after the pod if the pod has a name."""
        first = self.regular_members[0]
        return replace(first, names=first.names.for_whole_pod())

    @property
    def members(self) -> tuple[PodMember, ...]:
        """All members in merge order: regular containers, then init containers."""
        return (*self.regular_members, *self.init_members)

    @property
    def runs_to_completion(self) -> bool:
        """Whether the pod is meant to exit. False for global services, because no Job runs on every node."""
        return self.primary_member.spec.mode is not ServiceMode.GLOBAL and all(
            member.runs_to_completion for member in self.regular_members
        )

    @property
    def is_job(self) -> bool:
        """Whether the pod is exported as a Job or CronJob."""
        return self.runs_to_completion or self.primary_member.spec.job is not None


def build_pod_group(members: Sequence[PodMember]) -> PodGroup:
    """Split a pod's members, sorted by descending priority, into init containers and regular containers."""
    # A service that runs to completion may become an init container if another service in the pod waits for it. If the
    # pod has a long-running container, a waiting service outside the pod counts too.
    awaited_names = set[str]()
    for member in members:
        awaited_names.update(init_dependencies(member.spec))
    if not all(member.runs_to_completion for member in members):
        awaited_names |= {member.spec.name for member in members if member.is_awaited}
    candidates = [member for member in members if member.runs_to_completion and member.spec.name in awaited_names]

    # Init containers run in order and before all others, so each can depend only on earlier init containers. A
    # candidate that depends on any other member of the pod stays a regular container.
    unfinished_names = {member.spec.name for member in members}
    init_members: list[PodMember] = []
    while startable := [member for member in candidates if unfinished_names.isdisjoint(member.spec.depends_on)]:
        init_members.append(startable[0])
        candidates.remove(startable[0])
        unfinished_names.remove(startable[0].spec.name)

    regular_members = [member for member in members if member not in init_members]
    return PodGroup(tuple(init_members), tuple(regular_members))


def note_pod_wide_settings(group: PodGroup) -> None:
    """Add notes for settings that are per container in swarmlet but pod-wide in Kubernetes."""
    if len(group.members) <= 1:
        return
    hostnames = [member.spec.template.options.hostname for member in group.members]
    pod_hostname = next(filter(None, hostnames), "")
    for member in group.members:
        options = member.spec.template.options
        member_hostname = options.hostname
        member.notes.add_if(
            member_hostname and member_hostname != pod_hostname,
            "hostname",
            f"all members of a pod share one in Kubernetes: {pod_hostname}",
        )
        for key, is_set in (
            ("pid", Namespace.PID in options.host_namespaces),
            ("ipc", Namespace.IPC in options.host_namespaces),
            ("group_add", options.group_add),
            ("sysctls", options.sysctls),
        ):
            member.notes.add_if(is_set, key, "applies to all members of its pod in Kubernetes", LOSES_PROTECTION)


def merge_pod_templates(pods: Sequence[Document]) -> Document:
    """Merge single-container pod templates into one pod template."""
    if len(pods) == 1:
        return pods[0]
    result: Document = reduce(_deep_merge, pods)
    revisions = [pod["metadata"]["annotations"][REVISION_ANNOTATION] for pod in pods]
    result["metadata"]["annotations"][REVISION_ANNOTATION] = ".".join(revisions)

    # `_deep_merge` joins lists, which is wrong for tolerations, node requirements and sysctls, so correct these three.
    # First, the pod tolerates only the taints that all of its members tolerate.
    spec = result["spec"]
    common_tolerations = pods[0]["spec"].get("tolerations", [])
    for pod in pods[1:]:
        tolerated = pod["spec"].get("tolerations", [])
        common_tolerations = [toleration for toleration in common_tolerations if toleration in tolerated]
    spec.pop("tolerations", None)
    if common_tolerations:
        spec["tolerations"] = common_tolerations

    node_affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    if required := node_affinity.get("requiredDuringSchedulingIgnoredDuringExecution"):
        # Kubernetes combines separate terms with OR, so put all expressions into one term.
        expressions = []
        for term in required["nodeSelectorTerms"]:
            expressions += term["matchExpressions"]
        required["nodeSelectorTerms"] = [{"matchExpressions": expressions}]

    if sysctls := spec.get("securityContext", {}).get("sysctls"):
        # Keep one value per sysctl. Iterating in reverse lets the first member's value win.
        sysctls_by_name = {sysctl["name"]: sysctl for sysctl in reversed(sysctls)}
        spec["securityContext"]["sysctls"] = list(reversed(sysctls_by_name.values()))
    return result


def _deep_merge(first: Any, second: Any) -> Any:
    """Merge two manifest values: dicts by key, lists as a union, numbers by maximum. Otherwise `first` wins."""
    if isinstance(first, dict) and isinstance(second, dict):
        merged = dict(first)
        for key, value in second.items():
            merged[key] = _deep_merge(first[key], value) if key in first else value
        return merged
    if isinstance(first, list) and isinstance(second, list):
        return [*first, *(item for item in second if item not in first)]
    if isinstance(first, int | float) and isinstance(second, int | float):
        return max(first, second)
    return first
