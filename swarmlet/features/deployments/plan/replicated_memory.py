"""Finds the services whose volume a deploy begins to replicate, although they keep their writes in memory.

A failover reports the seconds of writes that the replica lacks. Such a service would lose far more, unreported.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise

from swarmlet.model.databases import DatabaseKind, identify_server, list_command_arguments
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.spec import ServiceSpec


def find_unlogged_replication(
    stack: StackName, services: Mapping[str, ServiceSpec], find_present: Callable[[ServiceId], ServiceSpec | None]
) -> Iterator[Risk]:
    """Yield a risk for each Redis that will be replicated without logging its writes, unless it already runs so.

    Args:
        services: The deploy's specs, with their commands in plaintext.
        find_present: Returns the decrypted spec with which a service runs, if it exists.
    """
    for name, spec in services.items():
        id_ = service_id(stack, name)
        if not _is_replicated_without_log(spec):
            continue
        present = find_present(id_)
        if present is None or not _is_replicated_without_log(present):
            text = (
                f"{id_} is replicated, but without '--appendonly yes' it writes to disk only now and then. "
                "A failover may lose an hour of its writes"
            )
            yield Risk(kind=RiskKind.LOSES_WRITES, subject=id_, text=text)


def _is_replicated_without_log(spec: ServiceSpec) -> bool:
    written_sources = {mount.source for mount in spec.template.mounts if not mount.read_only}
    is_replicated = any(
        options.replicas > 1 for name, options in spec.volume_options.items() if name in written_sources
    )
    if not is_replicated or spec.job is not None:
        return False
    return identify_server(spec.template) is DatabaseKind.REDIS and not _has_append_only_file(spec)


def _has_append_only_file(spec: ServiceSpec) -> bool:
    """Return whether a Redis service is known to log every write, by its command or a configuration file."""
    words = list(list_command_arguments(spec.template))
    for value in spec.template.environment.values():
        words += value.split()
    for file in spec.template.files:
        words += file.content.decode(errors="replace").split()
    arguments = [word.lstrip("-").strip("'\"").lower() for word in words]
    return ("appendonly", "yes") in pairwise(arguments)
