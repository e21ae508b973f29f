"""Export a service's task template as a Kubernetes pod template.

In swarmlet, a failing health check removes a task from load balancing and, after its retries, restarts it. It therefore
becomes both a readiness and a liveness probe. `x-swarmlet.readiness` becomes only a readiness probe.
"""

import math
import re

from swarmlet.features.kubernetes.core.document import (
    BREAKS,
    OPENS,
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
_PULL = {PullPolicy.MISSING: "IfNotPresent", PullPolicy.ALWAYS: "Always", PullPolicy.NEVER: "Never"}
_VARIABLE = re.compile(r"[-._a-zA-Z][-._a-zA-Z0-9]*")
_DEVICES = "deploy.resources.reservations.devices"
_TASK_FIELDS = {
    "SWARMLET_TASK": "metadata.name",
    "SWARMLET_NODE": "spec.nodeName",
    "SWARMLET_NODE_NAME": "spec.nodeName",
}


def build_pod_template(member: PodMember, group: PodGroup, mounts: list[Document], kind: str) -> Document:
    """Build a pod template with only this member's container and no volumes, for a workload of the given kind."""
    names = member.names
    notes = member.notes
    template = member.spec.template
    options = template.options
    is_init = member in group.init_members
    container = _build_container(member, mounts, kind, is_init=is_init)
    labels, annotations = _metadata(template, notes)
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
        hostAliases=_aliases(options, notes),
        dnsConfig=_dns(options, notes),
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
        keeps_default = kind == "StatefulSet" and names.pod in ("", names.name)
        is_affected = template.writes_data and not (keeps_default or group.is_job or group.runs_to_completion)
        message = "becomes the pod's name, which differs from the replica's: check whether its data depends on it"
        notes.add_if(is_affected, "hostname", message)
        return None

    # Kubernetes has no placeholders in host names, and a StatefulSet replaces them.
    if "{{" in requested or kind == "StatefulSet":
        notes.add("hostname", "becomes the pod's name: check whether its data or peers depend on it", BREAKS)
        return None

    hostname = to_dns_label(requested)
    notes.add_if(hostname != requested, "hostname", f"becomes {hostname}, since Kubernetes requires a single DNS label")
    return hostname


def select_pull_policy(member: PodMember) -> str:
    """Return the `imagePullPolicy` of a service. A copy in the target registry is on no node at first."""
    policy = member.spec.template.pull_policy
    if member.options.registry and policy is PullPolicy.NEVER:
        policy = PullPolicy.MISSING
    return _PULL[policy]


def build_field_variable(name: str, path: str) -> Document:
    """Build an environment variable whose value is a field of the pod."""
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def _metadata(template: TaskTemplate, notes: ExportNotes) -> tuple[dict[str, str], dict[str, str]]:
    """Return (labels, annotations). Labels that are invalid in Kubernetes become annotations where possible."""
    labels = {}
    candidates = dict(template.options.annotations)
    for key, value in template.labels.items():
        if is_valid_label(key, value):
            labels[key] = value
        else:
            candidates[key] = value

    annotations = {}
    omitted_keys = []
    for key, value in candidates.items():
        if is_valid_label_key(key):
            annotations[key] = value
        else:
            omitted_keys.append(key)

    moved_keys = [key for key in template.labels if key in annotations]
    message = f"exported as annotations, since label values must be short names: {', '.join(moved_keys)}"
    notes.add_if(moved_keys, "labels", message)
    notes.add_if(omitted_keys, "labels", f"not valid label or annotation names, omitted: {', '.join(omitted_keys)}")
    return labels, annotations


def _aliases(options: ContainerOptions, notes: ExportNotes) -> list[Document]:
    names: dict[str, list[str]] = {}
    for line in options.extra_hosts:
        name, _, address = line.partition(":")
        if any(char.isalpha() for char in address) and ":" not in address:
            notes.add("extra_hosts", f"{address} of {name} is not an IP address: omitted", BREAKS)
            continue
        names.setdefault(address.strip("[]"), []).append(name)
    return [{"ip": address, "hostnames": hostnames} for address, hostnames in names.items()]


def _dns(options: ContainerOptions, notes: ExportNotes) -> Document:
    notes.add_if(options.dns, "dns", "these name servers are queried in addition to the cluster DNS, not instead of it")
    resolver_options = []
    for option in options.dns_options:
        name, _, value = option.partition(":")
        resolver_options.append(omit_empty(name=name, value=value or None))
    return omit_empty(nameservers=list(options.dns), searches=list(options.dns_search), options=resolver_options)


def _environment(member: PodMember, kind: str) -> list[Document]:
    """Return the variables that identify a task, and then the service's own, whose placeholders refer to them."""
    spec = member.spec
    notes = member.notes
    variables = [build_field_variable(name, path) for name, path in _TASK_FIELDS.items()]
    variables.append({"name": "SWARMLET_SERVICE", "value": f"{member.names.stack}.{spec.name}"})
    if kind == "StatefulSet":
        variables.append(build_field_variable("SWARMLET_SLOT", "metadata.labels['apps.kubernetes.io/pod-index']"))
    else:
        notes.add_if(uses_slot(spec.template), "environment", f"the pods of a {kind} have no slot number", BREAKS)

    references = {variable["name"]: f"$({variable['name']})" for variable in variables}
    for name, value in spec.template.environment.items():
        if not _VARIABLE.fullmatch(name):  # some versions after 1.30 accept more
            notes.add("environment", f"{name} is not a valid variable name in Kubernetes: omitted", BREAKS)
        elif name not in references:
            variables.append({"name": name, "value": expand_placeholders(escape_dollars(value), references)})
    return variables


def uses_slot(template: TaskTemplate) -> bool:
    """Return whether a task's settings refer to its replica number."""
    texts = (*template.environment.values(), *(template.entrypoint or ()), *(template.command or ()))
    return any("SWARMLET_SLOT" in text or ".Task.Slot" in text for text in (*texts, template.options.hostname))


def _build_container(member: PodMember, mounts: list[Document], kind: str, *, is_init: bool) -> Document:
    template = member.spec.template
    notes = member.notes
    options = member.spec.template.options
    _note_unsupported_options(template, notes)
    notes.add_if(is_init and (template.health_check or template.readiness), "healthcheck", "init containers have none")
    drain_s = 0 if is_init else ceil_seconds(template.drain_s)
    ports = []
    for port, protocol in list_declared_ports(member.spec):
        ports.append(omit_empty(containerPort=port, protocol=None if protocol == "tcp" else protocol.upper()))

    return omit_empty(
        name=member.names.name,
        image=name_target_image(member),
        imagePullPolicy=select_pull_policy(member),
        **_program(template, notes),
        workingDir=template.working_dir or None,
        env=_environment(member, kind),
        lifecycle={"preStop": {"sleep": {"seconds": drain_s}}} if drain_s else None,
        ports=ports,
        resources=_resources(template, notes),
        volumeMounts=mounts,
        **({} if is_init else _probes(template, notes)),
        securityContext=container_security_context(member),
        tty=options.tty or None,
        stdin=options.stdin_open or None,
    )


def _program(template: TaskTemplate, notes: ExportNotes) -> Document:
    """Map `entrypoint` to Kubernetes' `command` and `command` to `args`. Each replaces the image's default."""
    entrypoint = template.entrypoint
    command = template.command
    unclear = "can't be cleared without {}: the image's default applies"
    if entrypoint == ():
        notes.add_if(not command, "entrypoint", unclear.format("a command"), BREAKS)
        entrypoint = command
        command = None
    notes.add_if(command == () and not entrypoint, "command", unclear.format("an entrypoint"), BREAKS)
    return {"command": list(map(escape_dollars, entrypoint or ())), "args": list(map(escape_dollars, command or ()))}


def _resources(template: TaskTemplate, notes: ExportNotes) -> Document:
    limits = _resource_quantities(template.limits)
    requests = _resource_quantities(template.reservations)
    requests = dict.fromkeys(limits, "0") | requests  # Kubernetes would reserve the whole limit

    for kind, count in template.reservations.devices.items():
        resource = _name_device_resource(kind)
        limits[resource] = "1" if count == ALL_DEVICES else str(count)
        notes.add_if(
            count == ALL_DEVICES, _DEVICES, f"requesting all of a node's {kind} is not supported: 1 is requested"
        )
        has_ids = kind in template.reservations.device_ids
        notes.add_if(has_ids, _DEVICES, f"device_ids are omitted: the device plugin chooses the {kind}")
        notes.add(_DEVICES, f"{kind} is {resource}, which needs its device plugin")

    message = "is a setting of the kubelet, for all pods alike"
    notes.add_if(template.limits.pids, "deploy.resources.limits.pids", message, OPENS)
    message = "the default limits on processes and memory are lost: set podPidsLimit and a LimitRange"
    notes.add_if(not (template.limits.pids and template.limits.memory_bytes), "deploy.resources.limits", message, OPENS)
    return omit_empty(limits=limits, requests=requests)


def _name_device_resource(kind: str) -> str:
    if kind == GPU:
        return GPU_RESOURCE
    return kind if "/" in kind else f"swarmlet/{kind}"


def _resource_quantities(resources: Resources) -> Document:
    quantities = {}
    if resources.cpus:
        millicpus = math.ceil(round(resources.cpus * 1000, 3))  # without `round`, float errors would be rounded up
        quantities["cpu"] = format_milli_quantity(millicpus)
    if resources.memory_bytes:
        quantities["memory"] = format_byte_quantity(resources.memory_bytes)
    return quantities


def _note_unsupported_options(template: TaskTemplate, notes: ExportNotes) -> None:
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


def _probes(template: TaskTemplate, notes: ExportNotes) -> Document:
    health = template.health_check
    readiness = template.readiness
    for key, check in (("healthcheck", health), ("x-swarmlet.readiness", readiness)):
        in_fractions = check and (check.interval_s % 1 or check.timeout_s % 1)
        notes.add_if(in_fractions, key, "probes are timed in whole seconds: rounded up")
    ready = readiness or health
    return omit_empty(
        livenessProbe=health and _probe(health, health.interval_s, health.retries),
        startupProbe=health and _startup(health),
        readinessProbe=ready and _probe(ready, ready.interval_s, ready.retries),
    )


def _startup(check: HealthCheck) -> Document:
    """Build a startup probe that holds off the other probes for the start period plus the retries."""
    allowed_s = check.start_period_s + check.retries * check.interval_s
    tries = math.ceil(allowed_s / ceil_seconds(check.start_interval_s, 1))
    return _probe(check, check.start_interval_s, max(1, tries))


def _probe(check: HealthCheck, period_s: float, failures: int) -> Document:
    match check.probe:
        case CommandProbe(argv=argv):
            handler: Document = {"exec": {"command": list(map(escape_dollars, argv))}}
        case HttpProbe(port=port, path=path):
            handler = {"httpGet": {"path": path, "port": port}}
        case probe:
            handler = {"tcpSocket": {"port": probe.port}}
    timings = {"periodSeconds": ceil_seconds(period_s, 1), "timeoutSeconds": ceil_seconds(check.timeout_s, 1)}
    return {**handler, **timings, "failureThreshold": failures}
