"""Validate combinations of keys within a service, and references between services.

These are checked at parse time because the container engine or kernel would otherwise reject every task at start.

- `depends_on` must name existing services that can become healthy or complete, without cycles.
- Services that share a network namespace form a pod (`model.pods`), through `x-swarmlet: pod` or through `network_mode:
  service:` or `container:`. The pod is named after the service that owns the namespace, unless that service sets a pod
  name.
"""

import re
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from swarmlet.compose.ipam import subnet_mismatch_message
from swarmlet.compose.parse_context import ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.service.lifecycle import DependsOnFields
from swarmlet.compose.service.service import ParsedService, ServiceFields
from swarmlet.compose.yaml_nodes import Node
from swarmlet.errors import quote_for_message
from swarmlet.model.pods import find_pod_problems
from swarmlet.model.revision_links import find_dependency_cycle
from swarmlet.model.service.container import ContainerOptions, Namespace, NetworkMode
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import (
    DependencyCondition,
    MountKind,
    RestartCondition,
    ServiceMode,
    ServiceSpec,
    TaskTemplate,
    default_network_name,
)
from swarmlet.model.warnings import WarningKind

Services = Mapping[str, ParsedService]
ARGUMENT_BYTES_MAX = 128 * 1024 - 1
"""Maximum size of one argument or `NAME=value` variable: MAX_ARG_STRLEN of execve(2), less the NUL."""
CYCLE_SHOWN_MAX = 9
"""Maximum number of services listed in the error message for a dependency cycle."""


def check_conflicting_keys(service: ParsedService) -> None:
    """Record an error for each combination of conflicting keys in a service."""
    fields = service.fields
    spec = service.spec
    _check_options(fields, spec.template.options)
    _check_lengths(fields, spec.template)
    _check_auto_userns(fields, spec.template)
    _check_private_tmpfs(fields, spec.template)
    _warn_about_differences_from_docker(fields, spec.template)
    if spec.mode is ServiceMode.GLOBAL:
        message = "a global service has one task on every node, remove this or write 'mode: replicated'"
        # Each call reports the error only if its key is present.
        fields.deploy.report_error("replicas", message)
        fields.report_error("scale", message)
    if spec.autoscale:
        for message in _autoscale_conflicts(service):
            fields.extension.report_error("autoscale", message)
    scales_to_zero = spec.idle_s > 0
    if scales_to_zero and (conflict := _scale_to_zero_conflict(spec)):
        fields.extension.report_error(
            "scale_to_zero", f"cannot be combined with {conflict} (yet), remove one of the two"
        )
    if spec.template.proxy_protocol and (conflict := _proxy_protocol_conflict(spec)):
        fields.extension.report_error("proxy_protocol", f"cannot be combined with {conflict}, remove one of the two")
    if spec.template.exclusive and (message := _exclusive_conflict(service)):
        fields.extension.report_error("exclusive", message)
    if spec.job is not None:
        _check_job(service)
    service_id = f"{fields.parse_context.stack}.{spec.name}"
    if any(not affinity.anti and affinity.service == service_id for affinity in spec.placement.affinities):
        message = "a service cannot have an affinity to itself: remove this, or write 'strategy: binpack'"
        fields.report_error("x-swarmlet", message)


def _check_options(fields: ServiceFields, options: ContainerOptions) -> None:
    """Reject keys that conflict with a shared host namespace or with the network mode."""
    host_namespaces = options.host_namespaces
    for key, conflicting_key, is_conflict in (
        ("hostname", "uts", Namespace.UTS in host_namespaces),
        ("domainname", "uts", Namespace.UTS in host_namespaces),
        ("shm_size", "ipc", Namespace.IPC in host_namespaces),
        ("networks", "network_mode", options.network is not NetworkMode.BRIDGE),
        ("ports", "network_mode", options.network is NetworkMode.NONE),
    ):
        if is_conflict:
            fields.report_error(
                key, f"cannot be combined with this service's {conflicting_key!r}, remove one of the two"
            )
    if options.network is NetworkMode.HOST and any(name.startswith("net.") for name in options.sysctls):
        fields.report_error(
            "sysctls", "net.* would change the node's settings with 'network_mode: host', remove one of the two"
        )


def _check_private_tmpfs(fields: ServiceFields, template: TaskTemplate) -> None:
    """Reject a tmpfs whose mode keeps out the service's other users, since they would get the owner's permissions."""
    # A task that starts as another user than root has no other users.
    if template.user.partition(":")[0] not in ("", "0", "root"):
        return
    for item in fields.tmpfs:
        has_owner = any(option.startswith(("uid=", "gid=")) for option in item.mount.options)
        owner_permissions = (item.mount.mode & stat.S_IRWXU) >> 6
        if has_owner and owner_permissions & ~item.mount.mode:
            problem = "Podman cannot set its owner, so its mode would not keep out other users"
            fields.parse_context.report_error(item.node, f"{problem}: write the service's 'user', or remove 'mode'")


def _warn_about_differences_from_docker(fields: ServiceFields, template: TaskTemplate) -> None:
    """Warn about settings that Podman or swarmlet applies differently from Docker."""
    options = template.options
    has_non_root_user = template.user.partition(":")[0] not in ("", "0", "root")
    # NET_BIND_SERVICE makes no difference: Docker lets every user bind low ports in a container's own network anyway.
    if has_non_root_user and set(template.cap_add) - {"NET_BIND_SERVICE"}:
        fields.warn(
            WarningKind.CAPABILITIES_OF_USER,
            "cap_add",
            "Podman gives these to the service's 'user' too, and Docker only to root",
        )
    if options.domainname and "." not in options.hostname:
        fields.warn(
            WarningKind.DOMAIN_NAME,
            "domainname",
            "is not part of 'hostname -f' under Podman: write the full name in 'hostname'",
        )
    has_chosen_name = options.hostname or Namespace.UTS in options.host_namespaces
    if options.network is NetworkMode.HOST and template.writes_data and not has_chosen_name:
        message = "the task keeps its own host name, as its data may move: write 'uts: host' to use the node's"
        fields.warn(WarningKind.HOST_NETWORK_NAME, "network_mode", message)


def _check_auto_userns(fields: ServiceFields, template: TaskTemplate) -> None:
    """Reject options that conflict with `userns_mode: auto`, which gives each task different host UIDs."""
    options = template.options
    if not options.security.private_userns:
        return

    if options.privileged:
        conflict = "'privileged'"
    elif options.host_namespaces or options.network is NetworkMode.HOST:
        conflict = "a namespace of the node"
    elif template.pod:
        conflict = "'pod'"
    elif any(mount.kind is MountKind.VOLUME and mount.source and not mount.read_only for mount in template.mounts):
        conflict = "a named volume that it writes to, whose files the next task would not own"
    elif any(not file.mode & stat.S_IROTH for file in template.files):
        conflict = "a config or secret whose 'mode' denies access to other users"
    else:
        return
    fields.report_error("userns_mode", f"cannot be combined with {conflict}: remove one of the two")


def _check_lengths(fields: ServiceFields, template: TaskTemplate) -> None:
    """Reject an argument or environment variable that is too long for the kernel to pass to a program."""
    check = template.health_check
    for key, arguments in (
        ("entrypoint", template.entrypoint or ()),
        ("command", template.command or ()),
        ("healthcheck", check.probe.argv if check and check.probe.kind == "command" else ()),
        ("environment", [f"{name}={value}" for name, value in template.environment.items()]),
    ):
        size, longest = max(
            ((len(argument.encode(errors="replace")), argument) for argument in arguments), default=(0, "")
        )
        if size > ARGUMENT_BYTES_MAX:
            # Show only a variable's name, because its value may be a secret.
            excerpt = longest.partition("=")[0] if key == "environment" else longest
            message = (
                f"{quote_for_message(excerpt)} has {size:,} bytes, but an argument or variable is limited to "
                f"{ARGUMENT_BYTES_MAX:,}: write a file, and mount it with 'configs'"
            )
            # Without an `environment` key, the variable must come from `env_file`.
            fields.report_error(key if fields.has_key(key) else "env_file", message)


def _autoscale_conflicts(service: ParsedService) -> Iterator[str]:
    """Yield an error message for each setting that conflicts with `autoscale`."""
    spec = service.spec
    replicas = service.replicas
    scaling = spec.autoscale
    assert scaling is not None
    limits = spec.template.limits
    reservations = spec.template.reservations

    if spec.template.exclusive:
        yield "an exclusive service has one task at most, remove this or 'exclusive'"
    if spec.mode is ServiceMode.GLOBAL:
        yield "a global service has one task on every node, remove this or its mode"
    if spec.job is not None:
        yield "a job has no replicas to scale, remove this"
    for name, percent, baseline, example in (
        ("cpu", scaling.cpu_percent, reservations.cpus or limits.cpus, "cpus: 0.5"),
        ("memory", scaling.memory_percent, reservations.memory_bytes or limits.memory_bytes, "memory: 256m"),
    ):
        if percent and not baseline:
            yield (
                f"{name} is a percentage of the reservation, but none is set: write '{example}' at "
                "deploy.resources.reservations (or limits)"
            )
    if replicas is not None and scaling.clamp_replicas(replicas) != replicas:
        bounds = f"{scaling.replicas_min} to {scaling.replicas_max}"
        yield f"the service begins with {replicas} replicas, write {bounds} at deploy.replicas, or remove that"


def _allow_from_conflict(template: TaskTemplate) -> str:
    """Return the setting that would let clients bypass `allow_from`, which the nodes' proxies enforce, or ""."""
    if template.options.network is NetworkMode.HOST:
        return "'network_mode: host', which exposes it to its node's whole network"
    return "'pod', whose services share one address" if template.pod else ""


def _scale_to_zero_conflict(spec: ServiceSpec) -> str:
    """Return the option that prevents scale-to-zero by keeping tasks running or hiding their traffic, or ""."""
    reasons = {
        "'autoscale'": spec.autoscale is not None,
        "'mode: global'": spec.mode is ServiceMode.GLOBAL,
        "a port with 'mode: host'": bool(spec.host_mode_ports),
        "a job": spec.job is not None,
        "'pod'": spec.template.pod != "",
        "'endpoint_mode: dnsrr'": spec.has_dns_round_robin,
        "'network_mode'": spec.template.options.network is not NetworkMode.BRIDGE,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def _proxy_protocol_conflict(spec: ServiceSpec) -> str:
    """Return the option that lets connections arrive without a PROXY protocol header, or ""."""
    reasons = {
        "'endpoint_mode: dnsrr'": spec.has_dns_round_robin,
        "'network_mode'": spec.template.options.network is not NetworkMode.BRIDGE,
        "a metric at that port": not {*spec.template.scraped_ports}.isdisjoint(spec.template.proxy_protocol),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def _exclusive_conflict(service: ParsedService) -> str:
    """Return the first conflict with `exclusive` (at most one task at any time), or ""."""
    spec = service.spec
    update = service.fields.deploy.update_config
    replicas = service.replicas
    if spec.job is not None:
        return "is not supported for a job (yet), whose concurrency policy prevents overlapping runs: remove this"
    if spec.mode is ServiceMode.GLOBAL:
        return "means one task in total, and 'mode: global' one on every node: remove one of the two"
    if replicas is not None and replicas > 1:
        return f"allows one task at most, but {replicas} are requested: write 'replicas: 1'"
    if update is not None and update.order is UpdateOrder.START_FIRST:
        return "can't be updated with 'order: start-first': write 'order: stop-first'"
    if spec.rollout.canary is not None or spec.rollout.blue_green:
        return "can't be updated by canary or blue-green, which run two at once: remove 'rollout'"
    if spec.template.drain_s:
        return "cannot be combined with a drain time, which could outlast its lease: remove 'connections.drain'"
    if spec.template.pod:
        return f"is not supported in a pod (yet): remove it, or 'pod: {spec.template.pod}'"
    if Namespace.PID in spec.template.options.host_namespaces:
        return "needs its own PID namespace to be stopped reliably: remove 'pid: host'"
    return ""


def _check_job(service: ParsedService) -> None:
    """Reject the settings that a job cannot have, and warn about `restart: always`."""
    fields = service.fields
    node = fields.node_for_key("restart")
    restart = fields.restart
    if service.spec.template.pod:
        fields.report_error("x-swarmlet", "a job's tasks cannot be in a pod (yet), remove 'pod'")
    if service.replicas == 0:
        message = "a job without completions does nothing, write replicas: 1 or more"
        fields.report_error("scale" if fields.has_key("scale") else "deploy", message)
    if node is not None and restart is not None and restart.condition is RestartCondition.ALWAYS:
        message = "has no effect on a job, which completes when it succeeds: write on-failure, or remove this"
        fields.parse_context.warn(WarningKind.JOB_RESTART, node, message)


def resolve_dependencies(
    services: Services, names: Collection[str], inactive: Services, context: ParseContext
) -> dict[str, dict[str, DependencyCondition]]:
    """Return each service's `depends_on` conditions, recording errors for missing services and cycles.

    `names` lists all services to deploy. `services` has only those of them that were parsed without errors.
    """
    dependencies: dict[str, dict[str, DependencyCondition]] = {name: {} for name in names}
    for name, service in services.items():
        for dependency_name, dependency in service.fields.depends_on.items():
            is_parsed = dependency_name in services
            if is_parsed:
                _check_condition(dependency, services[dependency_name], context)
            if dependency_name in names:
                dependencies[name][dependency_name] = dependency.condition
            elif dependency.required:
                context.report_error(
                    dependency.node, _missing_dependency_message(dependency_name, inactive.get(dependency_name), names)
                )
    if cycle := find_dependency_cycle(dependencies):
        # Elide the middle, because a cycle can be as long as the file.
        path = cycle if len(cycle) <= CYCLE_SHOWN_MAX else (*cycle[: CYCLE_SHOWN_MAX - 2], "…", cycle[-1])
        message = f"a cycle of services that wait for each other ({' → '.join(path)}), remove one of these dependencies"
        first_dependency = services[cycle[0]].fields.depends_on[cycle[1]]
        context.report_error(first_dependency.node, message)
    return dependencies


def resolve_allowed_callers(services: Services, names: Collection[str], context: ParseContext) -> Services:
    """Resolve the service names in `allow_from`, rejecting unknown ones that would silently match nothing.

    `names` lists all services in the file.
    """
    updated = dict(services)
    for service_name, service in services.items():
        callers = []
        if service.spec.allow_from is not None and (conflict := _allow_from_conflict(service.spec.template)):
            service.fields.extension.report_error(
                "allow_from", f"cannot be combined with {conflict}, remove one of the two"
            )
        for caller in service.spec.allow_from or ():
            # The parser takes `a.b` for service `b` of stack `a`. If this stack has a service called `a.b`, that wins.
            if caller.service in names:
                callers.append(caller.model_copy(update={"service": f"{context.stack}.{caller.service}"}))
                continue
            stack, _, name = caller.service.partition(".")
            # The author may have written `SERVICE.STACK`, as in DNS, instead of `STACK.SERVICE`.
            looks_reversed = name == context.stack and stack != context.stack and stack in names
            if stack == context.stack and name not in names:
                remedy = suggest_closest(name, names, "the name of one, or STACK.NAME")
                message = f"no service of this stack is called {quote_for_message(name)}, {remedy}"
                service.fields.extension.report_error("allow_from", message)
            elif looks_reversed:
                message = (
                    f"{quote_for_message(caller.service)} is a service of the stack {stack}; "
                    f"for this stack's write '{stack}'"
                )
                service.fields.extension.warn(WarningKind.REVERSED_CALLER, "allow_from", message)
            callers.append(caller)
        if callers:
            spec = service.spec.model_copy(update={"allow_from": tuple(callers)})
            updated[service_name] = replace(service, spec=spec)
    return updated


def _check_condition(dependency: DependsOnFields, service: ParsedService, context: ParseContext) -> None:
    """Check that `service`, on which another service depends, can meet the condition of that dependency."""
    name = service.spec.name
    template = service.spec.template
    if dependency.condition is DependencyCondition.HEALTHY and template.health_check is None:
        caveat = "unless its image has a health check, " if template.image_health_check.enabled else ""
        message = f"{caveat}{name} is healthy as soon as it runs: write a health check there"
        context.warn(WarningKind.DEPENDENCY_WITHOUT_CHECK, dependency.node, message)
    always_restarts = template.restart.condition is RestartCondition.ALWAYS
    if dependency.condition is DependencyCondition.COMPLETED and always_restarts:
        message = (
            f"{name} is restarted whenever it exits, so it never completes: write 'restart: on-failure' or "
            "'restart: \"no\"' there"
        )
        context.report_error(dependency.node, message)


def _missing_dependency_message(name: str, inactive: ParsedService | None, names: Collection[str]) -> str:
    if inactive is not None:
        return (
            f"{name} is skipped, since none of its profiles is active: deploy with '--profile "
            f"{min(inactive.fields.profiles)}', or write 'required: false'"
        )
    remedy = suggest_closest(name, names, "the name of one, or remove it")
    return f"no service of this stack is called {quote_for_message(name)}, {remedy}"


def resolve_shared_networks(services: Services, names: Collection[str], context: ParseContext) -> Services:
    """Group services that share a network namespace into pods, and isolate internal-only services."""
    updated = dict(services)
    for name, service in services.items():
        node = service.fields.node_for_key("network_mode")
        owner = _find_namespace_owner(service, services)
        if node is None or owner is None:
            continue
        with context.collect_errors():
            if owner not in names or owner == name:
                raise compose_error_at(
                    node, f"{quote_for_message(owner)} is not another service of this stack, write the name of one"
                )
            pod = _find_pod_name(owner, services, hops_left=len(services))
            for member in {name, owner} & updated.keys():
                updated[member] = _assign_to_pod(updated[member], pod, node)
            if owner in services:
                updated[name] = _share_host_name(updated[name], services[owner].spec.template.options)
    joined = _unify_pod_networks(updated, context.stack)
    return {name: _isolate_if_internal(service, context) for name, service in joined.items()}


def _share_host_name(service: ParsedService, owner: ContainerOptions) -> ParsedService:
    """Give a service the host name that is declared for the owner of its network namespace, as Docker does."""
    options = service.spec.template.options
    if options.hostname or Namespace.UTS in options.host_namespaces:
        return service
    return service.with_template(options=options.model_copy(update={"hostname": owner.hostname}))


def _unify_pod_networks(services: Services, stack: str) -> Services:
    """Join all members of a pod to the same networks, because they share one IP address."""
    default_networks = {default_network_name(stack): ()}
    networks_by_pod: dict[str, dict[str, tuple[str, ...]]] = {}
    for service in services.values():
        # A service with `network_mode: service:…` has no default network of its own; it uses the other service's.
        implicit_networks = {} if _find_namespace_owner(service, services) else default_networks
        # Services outside any pod collect under "", which is ignored below.
        pod_networks = networks_by_pod.setdefault(service.spec.template.pod, {})
        for network in service.spec.networks or implicit_networks:
            pod_networks[network] = ()  # without aliases; each member keeps its own below

    updated = dict(services)
    for name, service in services.items():
        networks = networks_by_pod[service.spec.template.pod]
        if service.spec.template.pod and networks != default_networks:
            spec = service.spec.model_copy(update={"networks": networks | service.spec.networks})
            updated[name] = replace(service, spec=spec)
    return updated


def _isolate_if_internal(service: ParsedService, context: ParseContext) -> ParsedService:
    """Mark a service as isolated if all its networks are internal."""
    joined = service.spec.networks or {default_network_name(context.stack): ()}
    if not context.internal_networks.issuperset(joined):
        return service
    if service.spec.allow_to_nodes:
        message = "a service with only internal networks cannot reach nodes: remove this, or join another network"
        service.fields.extension.report_error("allow_to_nodes", message)
    return replace(service, spec=service.spec.model_copy(update={"isolated": True}))


def check_fixed_addresses(services: Services, context: ParseContext) -> None:
    """Record an error for each `ipv4_address` that is a duplicate or outside its network's subnets."""
    holders: dict[tuple[str, str], str] = {}
    for name, service in services.items():
        for network, attachment in service.fields.networks.items():
            if attachment is None or not attachment.ipv4_address:
                continue
            if (holder := holders.setdefault((network, attachment.ipv4_address), name)) != name:
                attachment.report_error(
                    "ipv4_address", f"services.{holder} has {attachment.ipv4_address} already, write another address"
                )
            elif message := subnet_mismatch_message(attachment.ipv4_address, context.subnets.get(network, ())):
                attachment.report_error("ipv4_address", message)


def check_host_names(services: Services, context: ParseContext) -> None:
    """Warn about a service named like another service's replica, such as `db-1` next to `db`.

    That replica would resolve the name to itself instead of to the service.
    """
    for name, service in services.items():
        owner, _, slot = name.rpartition("-")
        if owner in services and slot.isdecimal():
            spec = services[owner].spec
            # A replica that stores data gets the host name SERVICE-NUMBER, unless its service sets `hostname`.
            if 0 < int(slot) <= spec.replicas and not spec.template.options.hostname:
                message = f"this is also the host name of a replica of '{owner}' if that has data: set 'hostname' there"
                context.warn(WarningKind.REPLICA_NAME, service.fields.node, message)


def check_pods(services: Services, specs: Iterable[ServiceSpec], context: ParseContext) -> None:
    """Record an error for each service that conflicts with the other members of its pod."""
    for problem in find_pod_problems(specs):
        node = services[problem.service].pod_node
        assert node is not None, "else it would be in no pod"
        context.report_error(node, str(problem))


def _find_namespace_owner(service: ParsedService, services: Services) -> str | None:
    """Return the service whose network namespace this service shares, or None."""
    kind, name = service.fields.network_namespace_owner
    if kind == "container":
        for other_name, other in services.items():
            if other.fields.container_name == name:
                return other_name
    return name or None


def _find_pod_name(owner: str, services: Services, hops_left: int) -> str:
    """Return the pod name at the end of a chain of shared network namespaces. `hops_left` bounds cycles."""
    service = services.get(owner)
    next_owner = _find_namespace_owner(service, services) if service else None
    if next_owner is not None and next_owner in services and hops_left:
        return _find_pod_name(next_owner, services, hops_left - 1)
    declared_pod = service.spec.template.pod if service else ""
    sanitized_owner = re.sub(r"[^a-z0-9_-]", "-", owner.lower()).strip("-_")
    return declared_pod or sanitized_owner or "pod"


def _assign_to_pod(service: ParsedService, pod: str, node: Node) -> ParsedService:
    """Return the service as a member of `pod`. Raises `ComposeError` if it is already in another pod."""
    current_pod = service.spec.template.pod
    if current_pod not in ("", pod):
        problem = f"{quote_for_message(service.spec.name)} is in the pod {quote_for_message(current_pod)}"
        raise compose_error_at(node, f"{problem}, remove one of the two")
    return replace(service.with_template(pod=pod), pod_node=service.pod_node or node)
