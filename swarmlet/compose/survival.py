"""Apply the stack's `x-swarmlet.survive: server`, which gives each volume that the cluster manages a replica.

Some data needs no replica, and is left alone: that of a global service belongs to its node, that of a service with
`pin_to_data: false` is disposable, and a network share is on no node. A host path would defeat the setting, and is an
error. An external volume has its settings from elsewhere, and `features.server_loss` reports it if it has one copy.
"""

from collections.abc import Mapping
from itertools import chain

from swarmlet.compose.parse_context import ParseContext
from swarmlet.compose.service.service import ParsedService
from swarmlet.compose.yaml_nodes import Node, get_mapping_value
from swarmlet.model.revision_links import init_dependencies
from swarmlet.model.service.container import Namespace
from swarmlet.model.spec import Mount, ServiceMode, ServiceSpec
from swarmlet.model.volumes import SURVIVING_COPIES, VolumeClass, VolumeOptions


def replicate_volumes(
    specs: Mapping[str, ServiceSpec], parsed: Mapping[str, ParsedService], volumes: Node | None, context: ParseContext
) -> dict[str, ServiceSpec]:
    """Return the specs with a replica for each volume that sets no `replicas`. `volumes` is the top-level section."""
    sources = set[str]()
    per_node_sources = set[str]()
    for name, spec in specs.items():
        for mount in spec.template.mounts:
            if spec.mode is ServiceMode.GLOBAL:
                per_node_sources.add(mount.source)
            elif mount.volume_class is VolumeClass.LOCAL and not mount.is_external and (spec.pin_to_data or mount.seed):
                sources.add(mount.source)
            elif mount.volume_class is VolumeClass.HOST and spec.pin_to_data and not mount.read_only:
                _refuse_host_path(parsed[name], mount, context)

    sources -= {"", *per_node_sources}
    for key, declared in (context.volumes or {}).items():
        extension = get_mapping_value(get_mapping_value(volumes, key), "x-swarmlet")
        if get_mapping_value(extension, "replicas") is not None:
            sources.discard(declared.name)

    init_names = set(chain.from_iterable(map(init_dependencies, specs.values())))
    return {name: _replicate(spec, sources, is_init=name in init_names) for name, spec in specs.items()}


def _replicate(spec: ServiceSpec, sources: set[str], *, is_init: bool) -> ServiceSpec:
    options = dict(spec.volume_options)
    is_tied_to_node = spec.mode is ServiceMode.GLOBAL
    for mount in spec.template.mounts:
        declared = options.get(mount.source, VolumeOptions())
        if mount.source in sources:
            options[mount.source] = declared.model_copy(update={"replicas": SURVIVING_COPIES})
        elif mount.source and mount.has_node_local_data and not mount.is_external and declared.replicas == 1:
            is_tied_to_node = True

    # A lease cannot stop a task that shares the host's PID namespace, so its volumes could not fail over.
    is_tied_to_node |= Namespace.PID in spec.template.options.host_namespaces
    keeps_anonymous_volumes = spec.pin_to_data and spec.job is None and not is_init
    is_replicated = keeps_anonymous_volumes and not is_tied_to_node
    return spec.model_copy(update={"volume_options": options, "replicates_anonymous_volumes": is_replicated})


def _refuse_host_path(service: ParsedService, mount: Mount, context: ParseContext) -> None:
    declared = service.fields.mounts_by_target().get(mount.target)
    context.report_error(
        declared.node if declared else service.fields.node,
        "is a host path or device, which 'survive: server' cannot replicate: write a named volume, or ':ro', or "
        "'x-swarmlet: {pin_to_data: false}' if the service can do without its files",
    )
