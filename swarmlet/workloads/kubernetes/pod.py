"""Export a service's task template as a Kubernetes pod template.

In swarmlet, a failing health check removes a task from load balancing and, after its retries, restarts it. It therefore
becomes both a readiness and a liveness probe. `x-swarmlet.readiness` becomes only a readiness probe.
"""

import math
import re

from swarmlet.model.images import CLUSTER_REGISTRY, is_pushed
from swarmlet.model.service.container import ContainerOptions, Logging, PullPolicy
from swarmlet.model.spec import (
    ALL_DEVICES,
    CommandProbe,
    HealthCheck,
    HttpProbe,
    ImageHealthCheck,
    Resources,
    TaskTemplate,
)
from swarmlet.workloads.kubernetes.document import (
    Document,
    ExportNotes,
    ceil_seconds,
    escape_dollars,
    format_byte_quantity,
    format_milli_quantity,
    omit_empty,
)
from swarmlet.workloads.kubernetes.names import REVISION_ANNOTATION, is_valid_label, is_valid_label_key, to_dns_label
from swarmlet.workloads.kubernetes.placement import build_scheduling_fields
from swarmlet.workloads.kubernetes.pod_groups import PodMember
from swarmlet.workloads.kubernetes.security import (
    container_security_context,
    host_namespace_fields,
    pod_security_context,
)

GPU = "gpu"
GPU_RESOURCE = "nvidia.com/gpu"
_PULL = {PullPolicy.MISSING: "IfNotPresent", PullPolicy.ALWAYS: "Always", PullPolicy.NEVER: "Never"}
_VARIABLE = re.compile(r"[-._a-zA-Z][-._a-zA-Z0-9]*")
_DEVICES = "deploy.resources.reservations.devices"
_DEFAULT_IMAGE_CHECK = ImageHealthCheck(enabled=True)


def build_pod_template(
    member: PodMember, mounts: list[Document], volumes: list[Document], restart: str, *, is_init: bool
) -> Document:
    """Build a pod template with only this member's container, and the volumes of the whole pod."""
    names, notes, template = member.names, member.notes, member.spec.template
    options = template.options
    container = build_container_spec(names.name, template, mounts, notes, is_init=is_init)
    labels, annotations = _metadata(template, notes)
    # A changed config or secret changes the revision, which replaces the pods as it does in swarmlet.
    annotations[REVISION_ANNOTATION] = template.revision()
    is_template = "{{" in options.hostname
    notes.add_if(is_template, "hostname", "is left out, since Kubernetes expands no templates: the pod's name is used")
    hostname = to_dns_label(options.hostname) if options.hostname and not is_template else None
    notes.add_if(
        hostname not in (None, options.hostname),
        "hostname",
        f"becomes {hostname}, since Kubernetes requires a single DNS label",
    )
    spec = omit_empty(
        **{"initContainers" if is_init else "containers": [container]},
        volumes=volumes,
        restartPolicy=restart,
        # Injected variables such as DB_PORT=tcp://… would collide with variables that programs expect.
        enableServiceLinks=False,
        terminationGracePeriodSeconds=ceil_seconds(template.stop_grace_period_s),
        hostname=hostname,
        hostAliases=_aliases(options, notes),
        dnsConfig=_dns(options, notes),
        **host_namespace_fields(options, notes),
        securityContext=pod_security_context(options, notes),
        **build_scheduling_fields(member),
    )
    return {"metadata": {"labels": {**labels, **names.pod_selector()}, "annotations": annotations}, "spec": spec}


def _metadata(template: TaskTemplate, notes: ExportNotes) -> tuple[dict[str, str], dict[str, str]]:
    """Return (labels, annotations). Labels that are invalid in Kubernetes become annotations where possible."""
    labels = {key: value for key, value in template.labels.items() if is_valid_label(key, value)}
    rest = {**template.options.annotations, **{k: v for k, v in template.labels.items() if k not in labels}}
    annotations = {key: value for key, value in rest.items() if is_valid_label_key(key)}
    moved = [key for key in template.labels if key in annotations]
    notes.add_if(
        moved, "labels", f"exported as annotations, since label values must be short names: {', '.join(moved)}"
    )
    lost = [key for key in rest if key not in annotations]
    notes.add_if(lost, "labels", f"not valid label or annotation names, omitted: {', '.join(lost)}")
    return labels, annotations


def _aliases(options: ContainerOptions, notes: ExportNotes) -> list[Document]:
    names: dict[str, list[str]] = {}
    for line in options.extra_hosts:
        name, _, address = line.partition(":")
        if any(char.isalpha() for char in address) and ":" not in address:
            notes.add("extra_hosts", f"{address} of {name} is not an IP address: omitted")
            continue
        names.setdefault(address.strip("[]"), []).append(name)
    return [{"ip": address, "hostnames": hostnames} for address, hostnames in names.items()]


def _dns(options: ContainerOptions, notes: ExportNotes) -> Document:
    notes.add_if(options.dns, "dns", "these name servers are queried in addition to the cluster DNS, not instead of it")
    split_options = (option.partition(":") for option in options.dns_options)
    resolver_options = [omit_empty(name=name, value=value or None) for name, _, value in split_options]
    return omit_empty(nameservers=list(options.dns), searches=list(options.dns_search), options=resolver_options)


def build_container_spec(
    name: str, template: TaskTemplate, mounts: list[Document], notes: ExportNotes, *, is_init: bool
) -> Document:
    """Convert a task template to a Kubernetes container spec."""
    options = template.options
    _note_unsupported_options(template, notes)
    # Kubernetes 1.30 rejects other names, although some later versions accept them.
    invalid_names = [name for name in template.environment if not _VARIABLE.fullmatch(name)]
    notes.add_if(
        invalid_names, "environment", f"not valid variable names in Kubernetes, omitted: {', '.join(invalid_names)}"
    )
    variables = {name: value for name, value in template.environment.items() if name not in invalid_names}
    if is_init:
        notes.add_if(template.health_check or template.readiness, "healthcheck", "init containers have none")
    notes.add_if(
        is_pushed(template.image),
        "image",
        f"{CLUSTER_REGISTRY} exists only in swarmlet: copy the image to a registry that Kubernetes can reach ('skopeo "
        "copy --all docker://NODE:PORT/STACK/NAME:TAG docker://REGISTRY/NAME:TAG'), and write that name",
    )
    declared = {(port.target, port.protocol) for port in template.ports}
    declared |= {(port.target, port.protocol) for port in template.exposed_ports}
    return omit_empty(
        name=name,
        image=template.image,
        imagePullPolicy=_PULL[template.pull_policy],
        **_program(template, notes),
        workingDir=template.working_dir or None,
        env=[{"name": name, "value": escape_dollars(value)} for name, value in variables.items()],
        ports=[
            {"containerPort": port} if protocol == "tcp" else {"containerPort": port, "protocol": protocol.upper()}
            for port, protocol in sorted(declared)
        ],
        resources=_resources(template, notes),
        volumeMounts=mounts,
        **({} if is_init else _probes(template, notes)),
        securityContext=container_security_context(template, notes),
        tty=options.tty or None,
        stdin=options.stdin_open or None,
    )


def _program(template: TaskTemplate, notes: ExportNotes) -> Document:
    """Map `entrypoint` to Kubernetes' `command` and `command` to `args`. Each replaces the image's default."""
    entrypoint, command = template.entrypoint, template.command
    unclear = "can't be cleared without {}: the image's default applies"
    if entrypoint == ():
        notes.add_if(not command, "entrypoint", unclear.format("a command"))
        entrypoint, command = command, None
    notes.add_if(command == () and not entrypoint, "command", unclear.format("an entrypoint"))
    return {"command": list(map(escape_dollars, entrypoint or ())), "args": list(map(escape_dollars, command or ()))}


def _resources(template: TaskTemplate, notes: ExportNotes) -> Document:
    limits, requests = _resource_quantities(template.limits), _resource_quantities(template.reservations)
    for kind, count in template.reservations.devices.items():
        resource = GPU_RESOURCE if kind == GPU else kind if "/" in kind else f"swarmlet/{kind}"
        limits[resource] = "1" if count == ALL_DEVICES else str(count)
        notes.add_if(
            count == ALL_DEVICES, _DEVICES, f"requesting all of a node's {kind} is not supported: 1 is requested"
        )
        has_ids = kind in template.reservations.device_ids
        notes.add_if(has_ids, _DEVICES, f"device_ids are omitted: the device plugin chooses the {kind}")
        notes.add(_DEVICES, f"{kind} is {resource}, which needs its device plugin")
    message = "is a setting of the kubelet, for all pods alike"
    notes.add_if(template.limits.pids, "deploy.resources.limits.pids", message)
    return omit_empty(limits=limits, requests=requests)


def _resource_quantities(resources: Resources) -> Document:
    cpus = format_milli_quantity(math.ceil(round(resources.cpus * 1000, 3))) if resources.cpus else None
    return omit_empty(cpu=cpus, memory=format_byte_quantity(resources.memory_bytes) if resources.memory_bytes else None)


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
    health, readiness, image_check = template.health_check, template.readiness, template.image_health_check
    changes_image = health is None and image_check.enabled and image_check != _DEFAULT_IMAGE_CHECK
    notes.add_if(changes_image, "healthcheck", "Kubernetes ignores the image's health check: write its 'test'")
    for key, check in (("healthcheck", health), ("x-swarmlet.readiness", readiness)):
        in_fractions = check and (check.interval_s % 1 or check.timeout_s % 1)
        notes.add_if(in_fractions, key, "probes are timed in whole seconds: rounded up")
    ready = readiness or health
    return omit_empty(
        livenessProbe=health and _probe(health, health.interval_s, health.retries),
        startupProbe=_startup(health) if health and health.start_period_s else None,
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
