"""Convert a stack to manifests for Kubernetes 1.30 and later.

- Objects keep the services' names and have no namespace. `kubectl apply -n NAME` chooses it.
- Objects come before the workloads that need them, so the output can be applied in order.
- Secret contents are included only if `reveal` is set.
- As in Compose, a service is reachable by name on every port from inside the cluster, through a headless Service. From
  outside it is reachable through its published ports and HTTP routes.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from swarmlet.model.revision_links import init_dependencies
from swarmlet.model.service.balancing import Balancing, ConnectionLimits
from swarmlet.model.service.ingress import HttpPolicy
from swarmlet.model.spec import WILDCARD_ADDRESSES, CrashLoopAction, MountKind, PublishedPort, ServiceSpec, StackSpec
from swarmlet.workloads.kubernetes.document import Document, ExportNotes, KubernetesExport
from swarmlet.workloads.kubernetes.jobs import pod_restart_policy
from swarmlet.workloads.kubernetes.names import KubernetesNames, unique_dns_labels
from swarmlet.workloads.kubernetes.placement import build_priority_class
from swarmlet.workloads.kubernetes.pod import build_pod_template
from swarmlet.workloads.kubernetes.pod_groups import (
    PodGroup,
    PodMember,
    build_pod_group,
    merge_pod_templates,
    note_pod_wide_settings,
)
from swarmlet.workloads.kubernetes.storage import CLAIM_KIND, PodVolumes, build_volume_mounts
from swarmlet.workloads.kubernetes.workload import (
    build_autoscaler_manifests,
    build_disruption_budgets,
    build_workload_manifest,
)

ALL_INTERFACES = WILDCARD_ADDRESSES | {""}


def export_to_kubernetes(stack: StackSpec, *, reveal: bool) -> KubernetesExport:
    """Convert a stack to Kubernetes manifests. With `reveal`, include the contents of its secrets."""
    specs_by_pod = _group_by_pod(spec for _, spec in sorted(stack.services.items()))
    specs = [spec for pod_specs in specs_by_pod for spec in pod_specs]
    priorities = sorted({spec.priority for spec in specs} - {0})
    documents = [build_priority_class(priority) for priority in priorities]
    names = _assign_names(stack.name, specs_by_pod)
    awaited = {name for spec in specs for name in init_dependencies(spec)}
    members = {
        spec.name: PodMember(spec, names[spec.name], ExportNotes(spec.name), spec.name in awaited) for spec in specs
    }
    for pod_specs in specs_by_pod:
        documents += _pod_group_manifests(build_pod_group([members[spec.name] for spec in pod_specs]), reveal)
    notes = (note for member in members.values() for note in member.notes.found)
    return KubernetesExport(_deduplicate_claims(documents), tuple(notes))


def _group_by_pod(specs: Iterable[ServiceSpec]) -> list[list[ServiceSpec]]:
    """Group services by pod, highest priority first. All members of a pod get that priority."""
    pods: dict[str, list[ServiceSpec]] = {}
    for spec in specs:
        pods.setdefault(f"pod {spec.template.pod}" if spec.template.pod else spec.name, []).append(spec)
    for name, members in pods.items():
        members.sort(key=lambda spec: (-spec.priority, spec.name))
        pods[name] = [spec.model_copy(update={"priority": members[0].priority}) for spec in members]
    return list(pods.values())


def _assign_names(stack: str, specs_by_pod: list[list[ServiceSpec]]) -> Mapping[str, KubernetesNames]:
    """Assign Kubernetes object names to each service, keyed by its Compose name."""
    specs = [spec for pod_specs in specs_by_pod for spec in pod_specs]
    services = unique_dns_labels(sorted(spec.name for spec in specs))
    pods = unique_dns_labels(
        sorted({f"{spec.template.pod}-pod" for spec in specs if spec.template.pod}), taken=services.values()
    )
    pod_names = {spec.name: pods[f"{spec.template.pod}-pod"] if spec.template.pod else "" for spec in specs}
    mounted = Counter(volume for pod_specs in specs_by_pod for volume in set().union(*map(_volumes, pod_specs)))
    return {
        spec.name: KubernetesNames(
            stack=stack,
            name=services[spec.name],
            pod=pod_names[spec.name],
            pods={name: pod or services[name] for name, pod in pod_names.items()},
            taken=frozenset([*services.values(), *pod_names.values()]),
            volumes=unique_dns_labels(sorted(mounted)),
            shared_volumes=frozenset(volume for volume, count in mounted.items() if count > 1),
        )
        for spec in specs
    }


def _volumes(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in spec.template.mounts if mount.kind is MountKind.VOLUME and mount.source}


def _pod_group_manifests(group: PodGroup, reveal: bool) -> list[Document]:
    storage = PodVolumes(is_shared=len(group.members) > 1)
    mounts: list[list[Document]] = []
    for member in group.members:
        _note_unsupported_settings(member, group)
        mounts.append(build_volume_mounts(member, storage, reveal))
        if member.spec.job is None:
            storage.documents += [*_services(member), *_ingress(member)]
    volumes, restart = list(storage.volumes.values()), pod_restart_policy(group)
    pods = [
        build_pod_template(member, member_mounts, volumes, restart, is_init=member in group.init_members)
        for member, member_mounts in zip(group.members, mounts, strict=True)
    ]
    note_pod_wide_settings(group)
    workload = build_workload_manifest(group, merge_pod_templates(pods), has_claims=storage.has_claims)
    return [*storage.documents, workload, *build_autoscaler_manifests(group), *build_disruption_budgets(group)]


def _services(member: PodMember) -> list[Document]:
    names, ports = member.names, member.spec.template.ports
    documents = [
        _service(names, names.name, {(port.target, port.protocol): port.target for port in ports}, clusterIP="None")
    ]
    public = [port for port in ports if port.host_address in ALL_INTERFACES]
    private = [port for port in ports if port not in public]
    if public:
        documents.append(_service(names, names.name_with_suffix("published"), _published(public), type="LoadBalancer"))
    if private:
        documents.append(_service(names, names.name_with_suffix("private"), _published(private), type="ClusterIP"))
        listened = ", ".join(f"{port.host_address}:{port.published}" for port in private)
        message = (
            f"{listened}: a Service cannot bind to a single node address, so they are only reachable inside the cluster"
        )
        member.notes.add("ports", message)
    return documents


def _published(ports: Iterable[PublishedPort]) -> dict[tuple[int, str], int]:
    return {(port.published or port.target, port.protocol): port.target for port in ports}


def _service(names: KubernetesNames, name: str, ports: Mapping[tuple[int, str], int], **kind: str) -> Document:
    """Build a Service manifest. `ports` maps (port, protocol) to the target port."""
    listed = [
        {"name": f"port-{port}", "port": port, "targetPort": target}
        if protocol == "tcp"
        else {"name": f"port-{port}-{protocol}", "port": port, "targetPort": target, "protocol": protocol.upper()}
        for (port, protocol), target in sorted(ports.items())
    ]
    return names.build_manifest("v1 Service", name, **kind, selector=names.pod_selector(), ports=listed)


def _ingress(member: PodMember) -> list[Document]:
    names = member.names
    routes = [route for route in member.spec.ingress if route.policy is None or route.policy.is_proxied]
    if not routes:
        return []
    backend = names.name_with_suffix("http")
    paths: dict[str, list[Document]] = {host: [] for host in sorted({route.host for route in routes})}
    for route in routes:
        service = {"name": backend, "port": {"number": route.port}}
        kind = "Exact" if route.policy and route.policy.is_exact else "Prefix"
        paths[route.host].append({"path": route.path, "pathType": kind, "backend": {"service": service}})
    rules = [{**({"host": host} if host else {}), "http": {"paths": host_paths}} for host, host_paths in paths.items()]
    return [
        _service(names, backend, {(route.port, "tcp"): route.port for route in routes}),
        names.build_manifest("networking.k8s.io/v1 Ingress", rules=rules),
    ]


def _note_unsupported_settings(member: PodMember, group: PodGroup) -> None:
    spec, notes = member.spec, member.notes
    renamed = member.names.name != spec.name
    notes.add_if(renamed, "", f"is named {member.names.name} in Kubernetes, also for other services")
    others = spec.depends_on.keys() - {init.spec.name for init in group.init_members}
    notes.add_if(others, "depends_on", "pods start in any order: its program must wait, or exit and be restarted")
    notes.add_if(spec.restarts_with, "depends_on", "pods are not restarted with those they depend on")
    notes.add_if(
        spec.networks, "networks", "all pods can reach each other in Kubernetes, unless a NetworkPolicy restricts them"
    )
    notes.add_if(spec.isolated, "networks", "Kubernetes allows egress from them: write a NetworkPolicy")
    notes.add_if(any(spec.networks.values()) or spec.links, "networks", "aliases are not supported")
    notes.add_if(
        spec.allow_from is not None, "x-swarmlet.allow_from", "any pod may connect to it: write a NetworkPolicy"
    )
    notes.add_if(spec.allow_to_nodes, "x-swarmlet.allow_to_nodes", "pods can reach all node ports in Kubernetes")
    notes.add_if(spec.fixed_addresses, "networks", "static IPs are omitted: connect to the service by name")
    notes.add_if(spec.idle_s, "x-swarmlet.scale_to_zero", "it runs all the time")
    has_crash_loop_action = spec.template.restart.on_crash_loop is not CrashLoopAction.PARK
    notes.add_if(
        has_crash_loop_action, "x-swarmlet.on_crash_loop", "its pods are restarted indefinitely, without an alert"
    )
    proxy_protocol = spec.template.proxy_protocol
    notes.add_if(
        proxy_protocol,
        "x-swarmlet.proxy_protocol",
        "no PROXY protocol header is sent, not even by probes: its program may wait for one",
    )
    has_route_policies = any(policy != HttpPolicy(is_exact=policy.is_exact) for _, policy in spec.served_routes)
    notes.add_if(
        has_route_policies,
        "x-swarmlet.ingress",
        "redirects and conditions such as basic_auth or deny are annotations of your ingress controller: add them",
    )
    notes.add_if(spec.middlewares, "x-swarmlet.middlewares", "they are settings of your ingress controller: add them")
    notes.add_if(spec.balancing != Balancing(), "x-swarmlet.balance", "a client may get any pod")
    notes.add_if(spec.connections != ConnectionLimits(), "x-swarmlet.connections", "a Service has no such limits")
    notes.add_if(
        spec.template.drain_s, "x-swarmlet.connections.drain", "write a preStop hook that sleeps for that long"
    )
    notes.add_if(spec.port_names, "ports", "their names, and so those of their SRV records, differ in Kubernetes")
    notes.add_if(spec.template.pod, "x-swarmlet.pod", "a new version of one member replaces the pod as a whole")


def _deduplicate_claims(documents: Iterable[Document]) -> tuple[Document, ...]:
    """Keep only the first claim for a volume that several services mount. No other object may be duplicated."""
    by_kind_and_name: dict[tuple[str, str], Document] = {}
    for document in documents:
        key = document["kind"], document["metadata"]["name"]
        assert key not in by_kind_and_name or document["kind"] == CLAIM_KIND, f"two objects would be called {key}"
        by_kind_and_name.setdefault(key, document)
    return tuple(by_kind_and_name.values())
