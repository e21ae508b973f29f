"""Export `depends_on`, which Kubernetes lacks, as a start order between workloads.

A migration follows the whole order. `kubectl apply` starts everything at once, which only a Job does not survive,
since other pods are restarted until they work. A Job therefore waits in an init container, until the name of a
headless Service resolves. DNS needs no permissions and passes every exported NetworkPolicy, unlike the Kubernetes API,
but it cannot tell whether another Job has succeeded.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from swarmlet.features.kubernetes.core.document import BREAKS, Document
from swarmlet.features.kubernetes.core.pod_groups import PodGroup
from swarmlet.features.kubernetes.core.preparation import TOOLS_IMAGE
from swarmlet.features.kubernetes.core.security import UNPRIVILEGED
from swarmlet.features.kubernetes.core.services import build_service
from swarmlet.model.kubernetes import ExportedDependency, ExportedWorkload
from swarmlet.model.revision_links import find_dependency_cycle
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.spec import DependencyCondition, ServiceSpec

WAIT_CONTAINER = "swarmlet-wait"
# BusyBox's nslookup fails if any search domain lacks the name, so its output decides.
WAIT_SCRIPT = """\
for name; do
  echo "waiting until $name resolves"
  until busybox nslookup "$name" 2>&1 | busybox grep -q ^Name:; do sleep 1; done
done
"""


class PodDependency(Struct, frozen=True):
    """An entry of `depends_on` between two pods."""

    dependent: PodGroup
    dependency: PodGroup
    condition: DependencyCondition
    is_optional: bool

    @property
    def waits_in_pod(self) -> bool:
        """Whether the dependent is a Job that waits for this dependency in an init container."""
        spec = self.dependent.primary_member.spec
        can_resolve = spec.template.options.network is not NetworkMode.NONE
        is_job = self.dependent.is_job and not _is_scheduled(spec)
        return is_job and can_resolve and not self.dependency.is_job and not self.is_optional

    @property
    def service_name(self) -> str:
        """The name of the Service that resolves once the condition is met."""
        suffix = "ready" if self.condition is DependencyCondition.HEALTHY else "started"
        return self.dependency.primary_member.names.name_with_suffix(suffix)


def list_pod_dependencies(groups: Sequence[PodGroup]) -> list[PodDependency]:
    """Return the dependencies between a stack's pods. They form no cycle."""
    group_by_service = {}
    for group in groups:
        for member in group.members:
            group_by_service[member.spec.name] = group

    dependencies = []
    for group in groups:
        for member in group.members:
            for name, condition in sorted(member.spec.depends_on.items()):
                dependency = group_by_service.get(name)
                if dependency is None or dependency is group or not _starts_when_applied(dependency):
                    continue
                is_optional = name in member.spec.optional_dependencies
                dependencies.append(
                    PodDependency(group, dependency, _convert_condition(condition, dependency), is_optional)
                )
    return _break_cycles(dependencies)


def build_wait_containers(group: PodGroup, dependencies: Sequence[PodDependency]) -> list[Document]:
    """Return a list with the init container in which a Job waits, or an empty list. Note what it cannot wait for."""
    notes = group.primary_member.notes
    service_names = set()
    for entry in dependencies:
        if entry.dependent is not group:
            continue
        if entry.waits_in_pod:
            service_names.add(entry.service_name)
        elif _is_scheduled(group.primary_member.spec):
            notes.add("depends_on", "its runs start without waiting")
        elif group.is_job:
            message = (
                f"may fail for good unless it is applied after {entry.dependency.name}, as 'kubernetes migrate' does"
            )
            notes.add("depends_on", message, BREAKS)
        else:
            message = "only 'kubernetes migrate' starts pods in order: its program must wait, or exit and be restarted"
            notes.add("depends_on", message)
    if not service_names:
        return []

    notes.add("depends_on", f"it waits in an init container, which pulls {TOOLS_IMAGE}")
    command = ["sh", "-c", WAIT_SCRIPT, "sh", *sorted(service_names)]  # the second "sh" becomes the script's $0
    return [{"name": WAIT_CONTAINER, "image": TOOLS_IMAGE, "command": command, "securityContext": UNPRIVILEGED}]


def build_awaited_services(group: PodGroup, dependencies: Sequence[PodDependency]) -> list[Document]:
    """Build the Services through which Jobs learn that this pod has started, or is ready."""
    services = {}
    for entry in dependencies:
        if entry.dependency is group and entry.waits_in_pod:
            includes_unready = entry.condition is DependencyCondition.STARTED
            settings = {"clusterIP": "None", "publishNotReadyAddresses": includes_unready or None}
            services[entry.service_name] = build_service(group.primary_member.names, entry.service_name, {}, **settings)
    return list(services.values())


def describe_workloads(
    groups: Sequence[PodGroup], dependencies: Sequence[PodDependency], workload_names: Mapping[str, str]
) -> Iterator[ExportedWorkload]:
    """Yield the exported workloads with their start order. `workload_names` lacks omitted and scheduled pods."""
    for group in groups:
        if group.name not in workload_names:
            continue
        own_dependencies = []
        for entry in dependencies:
            workload = workload_names.get(entry.dependency.name, "")
            if entry.dependent is group and (workload or not entry.is_optional):
                own_dependencies.append(
                    ExportedDependency(pod=entry.dependency.name, workload=workload, condition=entry.condition)
                )
        is_declared_job = group.primary_member.spec.job is not None
        is_awaited = any(member.is_awaited for member in group.regular_members)
        yield ExportedWorkload(
            name=workload_names[group.name],
            services=tuple(member.spec.name for member in group.regular_members),
            must_complete=group.is_job and (is_declared_job or is_awaited),
            dependencies=tuple(dict.fromkeys(own_dependencies)),
        )


def _is_scheduled(spec: ServiceSpec) -> bool:
    return spec.job is not None and bool(spec.job.schedule)


def _starts_when_applied(group: PodGroup) -> bool:
    """Return whether applying a pod's workload starts a pod. Otherwise there is nothing to wait for."""
    spec = group.primary_member.spec
    has_replicas = spec.replicas > 0 or spec.autoscale is not None or spec.job is not None
    return has_replicas and not _is_scheduled(spec)


def _convert_condition(condition: DependencyCondition, dependency: PodGroup) -> DependencyCondition:
    """Convert a condition on a service to a condition on its whole pod."""
    if condition is DependencyCondition.COMPLETED and not dependency.is_job:
        # The service is an init container, which has succeeded once the pod's other containers have started.
        return DependencyCondition.STARTED
    if condition is DependencyCondition.HEALTHY and dependency.primary_member.spec.job is not None:
        return DependencyCondition.COMPLETED  # as in swarmlet
    return condition


def _break_cycles(dependencies: list[PodDependency]) -> list[PodDependency]:
    """Drop a dependency from each cycle. Services form no cycles, but the pods that they share can."""
    while True:
        graph: dict[str, list[str]] = {}
        for entry in dependencies:
            graph.setdefault(entry.dependent.name, []).append(entry.dependency.name)
        cycle = find_dependency_cycle(graph)
        if not cycle:
            return dependencies

        # Prefer a dependent that is restarted if it starts too early.
        entries_in_cycle = [
            entry for entry in dependencies if {entry.dependent.name, entry.dependency.name} <= {*cycle}
        ]
        dropped = min(entries_in_cycle, key=lambda entry: entry.dependent.is_job)
        message = f"its pod starts without waiting for {dropped.dependency.name}, since they depend on each other"
        dropped.dependent.primary_member.notes.add("depends_on", message, BREAKS)
        dependencies = [entry for entry in dependencies if entry is not dropped]
