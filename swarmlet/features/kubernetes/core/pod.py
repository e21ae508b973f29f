"""Export a service as a Kubernetes pod template, with notes that warn the user about each setting that differs.

In swarmlet, a failing health check removes a task from load balancing and, after its retries, restarts it. It therefore
becomes both a readiness and a liveness probe. `x-swarmlet.readiness` becomes only a readiness probe.
"""

import math
import re

from swarmlet.features.kubernetes.core.document import (
    BREAKS,
    LOSES_PROTECTION,
    Document,
    ExportNotes,
    ceil_seconds,
    escape_dollars,
    format_byte_quantity,
    format_milli_quantity,
    omit_empty,
)
from swarmlet.features.kubernetes.core.images import name_target_image
from swarmlet.features.kubernetes.core.jobs import pod_restart_policy
from swarmlet.features.kubernetes.core.names import REVISION_ANNOTATION, is_valid_label, is_valid_label_key
from swarmlet.features.kubernetes.core.placement import build_scheduling_fields
from swarmlet.features.kubernetes.core.pod_groups import PodGroup, PodMember
from swarmlet.features.kubernetes.core.security import (
    container_security_context,
    host_namespace_fields,
    pod_security_context,
)
from swarmlet.features.kubernetes.core.services import list_declared_ports
from swarmlet.model.host_names import to_dns_label
from swarmlet.model.placeholders import expand_placeholders
from swarmlet.model.service.container import ContainerOptions, Logging, PullPolicy
from swarmlet.model.spec import (
    ALL_DEVICES,
    CommandProbe,
    HealthCheck,
    HttpProbe,
    Resources,
    TaskTemplate,
)

GPU = "gpu"
GPU_RESOURCE = "nvidia.com/gpu"
_PULL_POLICIES = {PullPolicy.MISSING: "IfNotPresent", PullPolicy.ALWAYS: "Always", PullPolicy.NEVER: "Never"}
_VARIABLE_NAME = re.compile(r"[-._a-zA-Z][-._a-zA-Z0-9]*")
_DEVICES_KEY = "deploy.resources.reservations.devices"
_POD_FIELD_BY_VARIABLE = {
    "SWARMLET_TASK": "metadata.name",
    "SWARMLET_NODE": "spec.nodeName",
    "SWARMLET_NODE_NAME": "spec.nodeName",
}
"""The variables that swarmlet sets in every container, and the pod fields that supply them in Kubernetes."""


def build_pod_template(member: PodMember, group: PodGroup, mounts: list[Document], kind: str) -> Document:
    """Build a pod template with only this member's container and no volumes, for a workload of the given kind."""
    names = member.names
    notes = member.notes
    template = member.spec.template
    options = template.options
    is_init = member in group.init_members
    container = _build_container(member, mounts, kind, is_init=is_init)
    labels, annotations = _build_labels_and_annotations(template, notes)
    # A changed config or secret changes the revision, which replaces the pods as it does in swarmlet.
    annotations[REVISION_ANNOTATION] = template.revision()
    hostname = _select_hostname(member, group, kind)
    container_field = "initContainers" if is_init else "containers"
    spec = omit_empty(
        **{container_field: [container]},
        restartPolicy=pod_restart_policy(group),
        automountServiceAccountToken=False,
        # Injected variables such as DB_PORT=tcp://… would collide with variables that programs expect.
        enableServiceLinks=False,
        terminationGracePeriodSeconds=ceil_seconds(template.stop_timeout_s),
        hostname=hostname,
        hostAliases=_build_host_aliases(options, notes),
        dnsConfig=_build_dns_config(options, notes),
        **host_namespace_fields(options, notes),
        securityContext=pod_security_context(member),
        **build_scheduling_fields(member),
    )
    return {"metadata": {"labels": {**labels, **names.pod_selector()}, "annotations": annotations}, "spec": spec}


def _select_hostname(member: PodMember, group: PodGroup, kind: str) -> str | None:
    """Return the pod's `hostname`, or None for the pod's name, and add notes if it differs from swarmlet's."""
    names = member.names
    notes = member.notes
    template = member.spec.template
    requested = template.options.hostname
    if not requested:
        # Some programs find their data by host name. Only a StatefulSet that is named after the service gives its pods
        # the same default host names as swarmlet does.
        is_named_after_service = not names.pod or names.pod == names.name  # `names.pod` is set for a shared pod
        keeps_hostname = kind == "StatefulSet" and is_named_after_service
        is_long_running = not (group.is_job or group.runs_to_completion)
        needs_warning = template.writes_data and is_long_running and not keeps_hostname
        message = "becomes the pod's name, which differs from the replica's: check whether its data depends on it"
        notes.add_if(needs_warning, "hostname", message)
        return None

    # Kubernetes does not expand placeholders in a host name, and a StatefulSet always overrides the host name.
    if "{{" in requested or kind == "StatefulSet":
        notes.add("hostname", "becomes the pod's name: check whether its data or peers depend on it", BREAKS)
        return None

    hostname = to_dns_label(requested)
    notes.add_if(hostname != requested, "hostname", f"becomes {hostname}, since Kubernetes requires a single DNS label")
    return hostname


def select_pull_policy(member: PodMember) -> str:
    """Return the `imagePullPolicy` of a service."""
    policy = member.spec.template.pull_policy
    # With --registry the image gets a new name that no node has cached, so `Never` could not start the pod.
    if member.options.registry and policy is PullPolicy.NEVER:
        policy = PullPolicy.MISSING
    return _PULL_POLICIES[policy]


def build_field_variable(name: str, path: str) -> Document:
    """Build an environment variable whose value is a field of the pod."""
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def _build_labels_and_annotations(template: TaskTemplate, notes: ExportNotes) -> tuple[dict[str, str], dict[str, str]]:
    """Return (labels, annotations). Labels that are invalid in Kubernetes become annotations where possible."""
    labels = {}
    annotation_candidates = dict(template.options.annotations)
    for key, value in template.labels.items():
        if is_valid_label(key, value):
            labels[key] = value
        else:
            annotation_candidates[key] = value

    annotations = {}
    omitted_keys = []
    for key, value in annotation_candidates.items():
        if is_valid_label_key(key):
            annotations[key] = value
        else:
            omitted_keys.append(key)

    moved_keys = [key for key in template.labels if key in annotations]
    message = f"exported as annotations, since label values must be short names: {', '.join(moved_keys)}"
    notes.add_if(moved_keys, "labels", message)
    notes.add_if(omitted_keys, "labels", f"not valid label or annotation names, omitted: {', '.join(omitted_keys)}")
    return labels, annotations


def _build_host_aliases(options: ContainerOptions, notes: ExportNotes) -> list[Document]:
    """Convert `extra_hosts` to `hostAliases`, which accepts only IP addresses and not names like `host-gateway`."""
    names_by_address: dict[str, list[str]] = {}
    for host_entry in options.extra_hosts:
        name, _, address = host_entry.partition(":")
        is_name = any(char.isalpha() for char in address) and ":" not in address  # IPv6 addresses have letters too
        if is_name:
            notes.add("extra_hosts", f"{address} of {name} is not an IP address: omitted", BREAKS)
            continue
        names_by_address.setdefault(address.strip("[]"), []).append(name)
    return [{"ip": address, "hostnames": hostnames} for address, hostnames in names_by_address.items()]


def _build_dns_config(options: ContainerOptions, notes: ExportNotes) -> Document:
    notes.add_if(options.dns, "dns", "these name servers are queried in addition to the cluster DNS, not instead of it")
    resolver_options = []
    for option in options.dns_options:
        name, _, value = option.partition(":")
        resolver_options.append(omit_empty(name=name, value=value or None))
    return omit_empty(nameservers=list(options.dns), searches=list(options.dns_search), options=resolver_options)


def _build_environment(member: PodMember, kind: str) -> list[Document]:
    """Build a container's `env`: first swarmlet's variables that identify the replica, then the service's own."""
    spec = member.spec
    notes = member.notes
    variables = [build_field_variable(name, path) for name, path in _POD_FIELD_BY_VARIABLE.items()]
    variables.append({"name": "SWARMLET_SERVICE", "value": f"{member.names.stack}.{spec.name}"})
    # The slot is the replica's number. Only the pods of a StatefulSet have one.
    if kind == "StatefulSet":
        variables.append(build_field_variable("SWARMLET_SLOT", "metadata.labels['apps.kubernetes.io/pod-index']"))
    else:
        notes.add_if(uses_slot(spec.template), "environment", f"the pods of a {kind} have no slot number", BREAKS)

    # Placeholders in the service's values become `$(NAME)` references, which Kubernetes expands from the variables
    # above.
    references = {variable["name"]: f"$({variable['name']})" for variable in variables}
    for name, value in spec.template.environment.items():
        if not _VARIABLE_NAME.fullmatch(name):  # some versions after 1.30 accept more
            notes.add("environment", f"{name} is not a valid variable name in Kubernetes: omitted", BREAKS)
        elif name not in references:  # a service cannot override swarmlet's own variables
            variables.append({"name": name, "value": expand_placeholders(escape_dollars(value), references)})
    return variables


def uses_slot(template: TaskTemplate) -> bool:
    """Return whether a task's settings refer to its replica number."""
    values = (*template.environment.values(), *(template.entrypoint or ()), *(template.command or ()))
    return any("SWARMLET_SLOT" in value or ".Task.Slot" in value for value in (*values, template.options.hostname))


def _build_container(member: PodMember, mounts: list[Document], kind: str, *, is_init: bool) -> Document:
    """Build the container spec of a service. An init container gets neither probes nor a preStop hook."""
    template = member.spec.template
    notes = member.notes
    options = member.spec.template.options
    _note_unsupported_options(template, notes)
    notes.add_if(is_init and (template.health_check or template.readiness), "healthcheck", "init containers have none")
    # The preStop hook delays the stop signal, so that clients have time to move to other pods.
    drain_s = 0 if is_init else ceil_seconds(template.drain_s)
    ports = []
    for port, protocol in list_declared_ports(member.spec):
        ports.append(omit_empty(containerPort=port, protocol=None if protocol == "tcp" else protocol.upper()))

    return omit_empty(
        name=member.names.name,
        image=name_target_image(member),
        imagePullPolicy=select_pull_policy(member),
        **_build_command_and_args(template, notes),
        workingDir=template.working_dir or None,
        env=_build_environment(member, kind),
        lifecycle={"preStop": {"sleep": {"seconds": drain_s}}} if drain_s else None,
        ports=ports,
        resources=_build_resources(template, notes),
        volumeMounts=mounts,
        **({} if is_init else _build_probes(template, notes)),
        securityContext=container_security_context(member),
        tty=options.tty or None,
        stdin=options.stdin_open or None,
    )


def _build_command_and_args(template: TaskTemplate, notes: ExportNotes) -> Document:
    """Map Compose's `entrypoint` to Kubernetes' `command`, and Compose's `command` to Kubernetes' `args`."""
    entrypoint = template.entrypoint
    command = template.command
    cannot_clear_message = "can't be cleared without {}: the image's default applies"

    # In Compose, an empty list clears the image's default, whereas Kubernetes treats it as unset. A cleared entrypoint
    # is therefore expressed by running the command as the entrypoint.
    if entrypoint == ():
        notes.add_if(not command, "entrypoint", cannot_clear_message.format("a command"), BREAKS)
        entrypoint = command
        command = None
    notes.add_if(command == () and not entrypoint, "command", cannot_clear_message.format("an entrypoint"), BREAKS)
    return {"command": list(map(escape_dollars, entrypoint or ())), "args": list(map(escape_dollars, command or ()))}


def _build_resources(template: TaskTemplate, notes: ExportNotes) -> Document:
    """Convert a service's limits and reservations to a container's `resources`."""
    limits = _resource_quantities(template.limits)
    requests = _resource_quantities(template.reservations)
    # Kubernetes defaults a missing request to the limit, so request 0 where the service reserves nothing.
    requests = dict.fromkeys(limits, "0") | requests

    # Kubernetes takes devices such as GPUs as extended resources, which are specified under `limits`.
    for kind, count in template.reservations.devices.items():
        resource = _name_device_resource(kind)
        limits[resource] = "1" if count == ALL_DEVICES else str(count)
        notes.add_if(
            count == ALL_DEVICES, _DEVICES_KEY, f"requesting all of a node's {kind} is not supported: 1 is requested"
        )
        has_ids = kind in template.reservations.device_ids
        notes.add_if(has_ids, _DEVICES_KEY, f"device_ids are omitted: the device plugin chooses the {kind}")
        notes.add(_DEVICES_KEY, f"{kind} is {resource}, which needs its device plugin")

    # A pod cannot limit its processes, and swarmlet's default limits for services without their own are not exported.
    message = "is a setting of the kubelet, for all pods alike"
    notes.add_if(template.limits.pids, "deploy.resources.limits.pids", message, LOSES_PROTECTION)
    message = "the default limits on processes and memory are lost: set podPidsLimit and a LimitRange"
    notes.add_if(
        not (template.limits.pids and template.limits.memory_bytes),
        "deploy.resources.limits",
        message,
        LOSES_PROTECTION,
    )
    return omit_empty(limits=limits, requests=requests)


def _name_device_resource(kind: str) -> str:
    """Return the name of the Kubernetes extended resource for a kind of device. Such names need a `domain/` prefix."""
    if kind == GPU:
        return GPU_RESOURCE
    return kind if "/" in kind else f"swarmlet/{kind}"


def _resource_quantities(resources: Resources) -> Document:
    """Return the CPU and memory amounts that are set, formatted as Kubernetes quantities."""
    quantities = {}
    if resources.cpus:
        # Round first, so that a floating-point error such as 2007.0000000000002 does not add a millicpu.
        millicpus = math.ceil(round(resources.cpus * 1000, 3))
        quantities["cpu"] = format_milli_quantity(millicpus)
    if resources.memory_bytes:
        quantities["memory"] = format_byte_quantity(resources.memory_bytes)
    return quantities


def _note_unsupported_options(template: TaskTemplate, notes: ExportNotes) -> None:
    """Warn about each Compose option that is set but has no field in a Kubernetes container."""
    options = template.options
    notes.add_if(options.init, "init", "has no Kubernetes equivalent: put an init program into the image")
    notes.add_if(options.ulimits, "ulimits", "has no Kubernetes equivalent: the node's container engine sets them")
    notes.add_if(options.oom_score_adj, "oom_score_adj", "follows from requests and limits")
    notes.add_if(options.cpu_shares, "cpu_shares", "follow from the CPU request: reserve CPUs")
    notes.add_if(
        options.cpuset, "cpuset", "is managed by the CPU manager: reserve whole CPUs and use its static policy"
    )
    notes.add_if(options.stop_signal, "stop_signal", "set STOPSIGNAL in the image")
    notes.add_if(options.logging != Logging(), "logging", "is a setting of the kubelet and of the container engine")
    notes.add_if(options.domainname, "domainname", "has no Kubernetes equivalent")


def _build_probes(template: TaskTemplate, notes: ExportNotes) -> Document:
    """Build a container's probes. The health check also serves as the readiness check if there is no separate one."""
    health = template.health_check
    readiness = template.readiness
    for key, check in (("healthcheck", health), ("x-swarmlet.readiness", readiness)):
        has_fractional_seconds = check and (check.interval_s % 1 or check.timeout_s % 1)
        notes.add_if(has_fractional_seconds, key, "probes are timed in whole seconds: rounded up")
    readiness_check = readiness or health
    probes = {}
    if health:
        probes["livenessProbe"] = _build_probe(health, health.interval_s, health.retries)
        probes["startupProbe"] = _build_startup_probe(health)
    if readiness_check:
        probes["readinessProbe"] = _build_probe(readiness_check, readiness_check.interval_s, readiness_check.retries)
    return probes


def _build_startup_probe(check: HealthCheck) -> Document:
    """Build a startup probe that holds off the other probes for the start period plus the retries."""
    startup_time_s = check.start_period_s + check.retries * check.interval_s
    attempts = math.ceil(startup_time_s / ceil_seconds(check.start_interval_s, 1))
    return _build_probe(check, check.start_interval_s, max(1, attempts))


def _build_probe(check: HealthCheck, period_s: float, failures: int) -> Document:
    """Build a probe that runs a check every `period_s` and fails after `failures` consecutive failures."""
    match check.probe:
        case CommandProbe(argv=argv):
            handler: Document = {"exec": {"command": list(map(escape_dollars, argv))}}
        case HttpProbe(port=port, path=path):
            handler = {"httpGet": {"path": path, "port": port}}
        case probe:
            handler = {"tcpSocket": {"port": probe.port}}
    timings = {"periodSeconds": ceil_seconds(period_s, 1), "timeoutSeconds": ceil_seconds(check.timeout_s, 1)}
    return {**handler, **timings, "failureThreshold": failures}
