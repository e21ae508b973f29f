"""Finds the services whose volume a deploy begins to replicate, although they keep their writes in memory.

A failover reports the seconds of writes that the replica lacks. Such a service would lose far more, unreported.
"""

from collections.abc import Callable, Iterator, Mapping

from swarmlet.features.databases.table import find_periodic_saves
from swarmlet.model.databases import identify_server
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.spec import ServiceSpec


def find_unlogged_replication(
    stack: StackName, services: Mapping[str, ServiceSpec], find_present: Callable[[ServiceId], ServiceSpec | None]
) -> Iterator[Risk]:
    """Yield a risk for each server that will be replicated without logging its writes, unless it already runs so.

    Args:
        services: The deploy's specs, with their commands in plaintext.
        find_present: Returns the decrypted spec with which a service runs, if it exists.
    """
    for name, spec in services.items():
        id_ = service_id(stack, name)
        option = _find_missing_option(spec)
        if not option:
            continue
        present = find_present(id_)
        if present is None or not _find_missing_option(present):
            text = (
                f"{id_} is replicated, but without '{option}' it writes to disk only now and then. "
                "A failover may lose an hour of its writes"
            )
            yield Risk(kind=RiskKind.LOSES_WRITES, subject=id_, text=text)


def _find_missing_option(spec: ServiceSpec) -> str:
    """Return the option with which a replicated service would log its writes, or "" if it needs none."""
    written_sources = {mount.source for mount in spec.template.mounts if not mount.read_only}
    is_replicated = any(
        options.replicas > 1 for name, options in spec.volume_options.items() if name in written_sources
    )
    if not is_replicated or spec.job is not None:
        return ""
    saves = find_periodic_saves(identify_server(spec.template))
    return saves.log_option if saves and not saves.has_log(spec.template) else ""
