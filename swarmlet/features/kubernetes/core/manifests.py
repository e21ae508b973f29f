"""Convert a stack to manifests for Kubernetes 1.30 and later.

- Objects keep the services' names and have no namespace. `kubectl apply -n NAME` chooses it.
- Objects come before the workloads that need them, so the output can be applied in order.
- The contents of secrets and configs are included only if the spec has them, which a deployed spec never does.
- A route or workload that would lose its access control is omitted, unless the options allow it.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from swarmlet.features.kubernetes.core.dependencies import (
    PodDependency,
    build_awaited_services,
    build_wait_containers,
    describe_workloads,
    list_pod_dependencies,
)
from swarmlet.features.kubernetes.core.document import (
    BREAKS,
    DIFFERS,
    Document,
    ExportNotes,
    KubernetesExport,
    merge_notes,
    name_of,
    omit_empty,
)
from swarmlet.features.kubernetes.core.facts import ClusterFacts
from swarmlet.features.kubernetes.core.files import build_file_mounts
from swarmlet.features.kubernetes.core.images import apply_image_settings, name_target_image, note_image
from swarmlet.features.kubernetes.core.ingress import build_ingress, select_routes
from swarmlet.features.kubernetes.core.names import KubernetesNames, unique_dns_labels
from swarmlet.features.kubernetes.core.network_policy import build_network_policies
from swarmlet.features.kubernetes.core.placement import build_priority_class
from swarmlet.features.kubernetes.core.pod import build_pod_template
from swarmlet.features.kubernetes.core.pod_groups import (
    PodGroup,
    PodMember,
    build_pod_group,
    merge_pod_templates,
    note_pod_wide_settings,
)
from swarmlet.features.kubernetes.core.security import list_lost_protections
from swarmlet.features.kubernetes.core.services import (
    build_name_services,
    build_published_services,
    collect_aliases,
    note_service_discovery,
)
from swarmlet.features.kubernetes.core.storage import CLAIM_KIND, PodVolumes, build_volume_mounts, name_volume
from swarmlet.features.kubernetes.core.workload import (
    build_autoscaler_manifests,
    build_disruption_budgets,
    build_workload_manifest,
    select_workload_kind,
)
from swarmlet.model.kubernetes import ExportedFile, ExportedImage, ExportedVolume, ExportOptions
from swarmlet.model.revision_links import init_dependencies
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import CrashLoopAction, MountKind, ServiceSpec, StackSpec


def export_to_kubernetes(stack: StackSpec, options: ExportOptions, facts: ClusterFacts) -> KubernetesExport:
    """Convert a stack to Kubernetes manifests."""
    # Complete each service with its image's settings, and describe it as a member (one container) of a pod.
    completed_specs = []
    for _, spec in sorted(stack.services.items()):
        completed_specs.append(apply_image_settings(stack.name, spec, facts))
    specs_by_pod = _group_by_pod(completed_specs)
    specs = list(chain.from_iterable(specs_by_pod))
    members = _build_members(stack.name, specs, options, facts)
    routes = select_routes(members)
    groups = []
    for pod_specs in specs_by_pod:
        groups.append(build_pod_group([member for member in members if member.spec in pod_specs]))
    dependencies = list_pod_dependencies(groups)

    # Build the manifests pod by pod, collecting the files and volumes whose content must be copied.
    priorities = {spec.priority for spec in specs} - {0}  # the default priority needs no PriorityClass
    documents = [build_priority_class(priority) for priority in sorted(priorities)]
    files = list[ExportedFile]()
    volumes = list[ExportedVolume]()
    workload_names = {}
    for group in groups:
        storage = PodVolumes(group, members)
        for document in _build_pod_group_manifests(storage, routes, dependencies):
            documents.append(document)
            if "template" in document.get("spec", {}):  # a workload, other than a CronJob
                workload_names[group.name] = name_of(document)
        files += storage.files_to_copy
        volumes += storage.volumes_to_copy

    # Also list the volumes that no claim replaces, so that their data is not left behind unnoticed.
    stack_notes = ExportNotes("")
    claimed_volumes = {volume.volume for volume in volumes}
    for name in sorted(facts.volumes.keys() - claimed_volumes):
        volumes.append(ExportedVolume(volume=name, claim="", sub_path=""))
        stack_notes.add("volumes", f"no claim takes the data of {name}: copy it yourself if it is needed", BREAKS)

    images = []
    for member in members:
        images.append(ExportedImage(source=member.spec.template.image, target=name_target_image(member)))
    return KubernetesExport(
        documents=_deduplicate_claims(documents),
        notes=merge_notes([stack_notes, *(member.notes for member in members)]),
        images=tuple(dict.fromkeys(images)),
        files=tuple(files),
        volumes=tuple(dict.fromkeys(volumes)),
        workloads=tuple(describe_workloads(groups, dependencies, workload_names)),
    )


def _build_members(
    stack: str, specs: Sequence[ServiceSpec], options: ExportOptions, facts: ClusterFacts
) -> list[PodMember]:
    """Bundle each service with its Kubernetes names and an empty list of warnings, as the container to export."""
    names = _assign_names(stack, specs)
    # A service is awaited if another service waits for it to complete successfully.
    awaited_names = set[str]()
    for spec in specs:
        awaited_names.update(init_dependencies(spec))

    members = []
    for spec in specs:
        is_awaited = spec.name in awaited_names
        members.append(PodMember(spec, names[spec.name], ExportNotes(spec.name), is_awaited, options, facts))
    return members


def _group_by_pod(specs: Iterable[ServiceSpec]) -> list[list[ServiceSpec]]:
    """Group services by pod, highest priority first. All members of a pod get that priority."""
    pods: dict[str, list[ServiceSpec]] = {}
    for spec in specs:
        # The prefix keeps a pod from being confused with a service of the same name.
        key = f"pod {spec.template.pod}" if spec.template.pod else spec.name
        pods.setdefault(key, []).append(spec)

    for name, members in pods.items():
        members.sort(key=lambda spec: (-spec.priority, spec.name))
        pods[name] = [spec.model_copy(update={"priority": members[0].priority}) for spec in members]
    return list(pods.values())


def _assign_names(stack: str, specs: Sequence[ServiceSpec]) -> Mapping[str, KubernetesNames]:
    """Assign Kubernetes object names to each service, keyed by its Compose name."""
    # Services are named before pods, because other services connect to them by name.
    service_labels = unique_dns_labels(sorted(spec.name for spec in specs))
    shared_pods = {f"{spec.template.pod}-pod" for spec in specs if spec.template.pod}
    pod_labels = unique_dns_labels(sorted(shared_pods), taken=service_labels.values())

    # A service that shares no pod with others gives its own name to its pod.
    shared_pod_names = {}
    pod_names = {}
    mounted_volumes = set()
    for spec in specs:
        shared_pod_name = pod_labels[f"{spec.template.pod}-pod"] if spec.template.pod else ""
        shared_pod_names[spec.name] = shared_pod_name
        pod_names[spec.name] = shared_pod_name or service_labels[spec.name]
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME:
                mounted_volumes.add(name_volume(stack, spec, mount))

    # Derived names, such as `web-published`, must not collide with the name of a service, a pod or an alias.
    reserved_names = frozenset([*service_labels.values(), *shared_pod_names.values(), *collect_aliases(specs)])
    claim_names = unique_dns_labels(sorted(mounted_volumes))
    names = {}
    for spec in specs:
        names[spec.name] = KubernetesNames(
            stack=stack,
            name=service_labels[spec.name],
            pod=shared_pod_names[spec.name],
            pods=pod_names,
            taken=reserved_names,
            volumes=claim_names,
        )
    return names


def _build_pod_group_manifests(
    storage: PodVolumes, routes: Mapping[str, Sequence[HttpRoute]], dependencies: Sequence[PodDependency]
) -> list[Document]:
    """Build all manifests for one pod: its storage, network policy, Services, Ingress and workload."""
    group = storage.group
    stack_members = storage.stack_members

    # The mounts come first: they fill `storage`, on which the kind of workload depends.
    mounts = []
    for member in group.members:
        mounts.append(build_volume_mounts(member, storage) + build_file_mounts(member, storage))
    kind = select_workload_kind(storage)

    # Build a single-container pod template and the networking objects for each service, then merge the templates.
    member_templates = []
    documents = [*storage.documents, *build_network_policies(group, stack_members, routes)]
    for member, member_mounts in zip(group.members, mounts, strict=True):
        _note_unsupported_settings(member, group)
        member_templates.append(build_pod_template(member, group, member_mounts, kind))
        if member.spec.job is None:
            documents += build_name_services(member, stack_members, is_stateful=kind == "StatefulSet")
            documents += build_published_services(member)
            documents += build_ingress(member, routes[member.spec.name])
    documents += build_awaited_services(group, dependencies)

    note_pod_wide_settings(group)
    pod = merge_pod_templates(member_templates)
    wait_containers = build_wait_containers(group, dependencies)
    init_containers = [*wait_containers, *storage.init_containers.values(), *pod["spec"].get("initContainers", ())]
    pod["spec"] |= omit_empty(initContainers=init_containers, volumes=list(storage.volumes.values()))

    # Omit the workload if it would lose a protection, unless the user allows that. The loop does not stop at the first
    # loss, so that the user is warned about all of them.
    is_exported = True
    for member in group.members:
        for key, loss in list_lost_protections(member):
            is_loss_allowed = member.note_lost_protection(key, "its workload", loss)
            if not is_loss_allowed:
                is_exported = False
    if not is_exported:
        return documents

    workload = build_workload_manifest(storage, pod, kind)
    return [*documents, workload, *build_autoscaler_manifests(group, kind), *build_disruption_budgets(group)]


def _note_unsupported_settings(member: PodMember, group: PodGroup) -> None:
    """Warn about a service's image, DNS names, dependencies and extensions where Kubernetes behaves differently."""
    spec = member.spec
    notes = member.notes
    note_image(member)
    note_service_discovery(member)

    # Within a pod, Kubernetes waits only for init containers. `build_wait_containers` covers the other pods.
    has_dependency_in_pod = any(other.spec.name in spec.depends_on for other in group.regular_members)
    message = "the containers of a pod start in any order: its program must wait"
    notes.add_if(has_dependency_in_pod, "depends_on", message, BREAKS if group.is_job else DIFFERS)
    notes.add_if(spec.restarts_with, "depends_on", "pods are not restarted with those they depend on")
    notes.add_if(spec.optional_dependencies, "depends_on", "`required: false` does not excuse a failure")

    notes.add_if(spec.idle_s, "x-swarmlet.scale_to_zero", "it runs all the time")
    has_crash_loop_action = spec.template.restart.on_crash_loop is not CrashLoopAction.PARK
    notes.add_if(
        has_crash_loop_action, "x-swarmlet.on_crash_loop", "its pods are restarted indefinitely, without an alert"
    )
    notes.add_if(spec.middlewares, "x-swarmlet.middlewares", "they are settings of your ingress controller: add them")
    notes.add_if(spec.template.pod, "x-swarmlet.pod", "a new version of one member replaces the pod as a whole")


def _deduplicate_claims(documents: Iterable[Document]) -> tuple[Document, ...]:
    """Keep only the first claim for a volume that several services mount. No other object may be duplicated."""
    by_kind_and_name: dict[tuple[str, str], Document] = {}
    for document in documents:
        key = document["kind"], document["metadata"]["name"]
        assert key not in by_kind_and_name or document["kind"] == CLAIM_KIND, f"two objects would be called {key}"
        by_kind_and_name.setdefault(key, document)
    return tuple(by_kind_and_name.values())
