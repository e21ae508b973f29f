"""Find the risks of a deploy for databases: a new image on data without snapshots, or another data directory."""

from collections.abc import Iterator

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.databases.directories import find_data_directory, find_declared_directory
from swarmlet.model.databases import is_evident_server, looks_like_database
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.model.volumes import MANAGED_CLASSES
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.memory.passwords import list_logins


def find_unsaved_upgrades(before: ClusterState, after: ClusterState, vault: Vault, stack: StackName) -> Iterator[Risk]:
    """Yield a risk for each host path or share that a new image of a database may convert.

    These can never have a snapshot, which every plan says. Holding each deploy for them would teach users to approve
    without reading, so only the best-known way to lose such data is held. Any sign of a database is enough, before or
    after the deploy, and the path identifies it, since its service may be renamed.
    """
    old_writers = _index_unsaved_writers(before, stack)
    for name, services in sorted(_index_unsaved_writers(after, stack).items()):
        for service in services:
            previous = [
                old for old in old_writers.get(name, ()) if old.id == service.id or old.id not in after.services
            ]
            if all(old.spec.template.image == service.spec.template.image for old in previous):
                continue
            if _is_database(after, vault, service) or any(_is_database(before, vault, old) for old in previous):
                text = (
                    f"the new image of {service.spec.name} may convert its data in "
                    f"{before.volumes[name].value.path or name}, which cannot have a snapshot. Copy that data first"
                )
                yield Risk(kind=RiskKind.CANNOT_BE_UNDONE, subject=name, text=text)


def _index_unsaved_writers(state: ClusterState, stack: StackName) -> dict[str, list[Service]]:
    """Return the services that write to each existing host path or share."""
    writers: dict[str, list[Service]] = {}
    for service in list_services(state, stack):
        # An init service is not a database even if it has a database's image, which migrations often use as a client.
        if is_init_service(service.spec):
            continue
        for name in list_written_volumes(state, service) & state.volumes.keys():
            if state.volumes[name].value.volume_class not in MANAGED_CLASSES:
                writers.setdefault(name, []).append(service)
    return writers


def _is_database(state: ClusterState, vault: Vault, service: Service) -> bool:
    template = decrypt_spec(state, vault, service.id, service.spec).template
    if looks_like_database(service.spec) or is_evident_server(template) or find_declared_directory(template, None):
        return True
    return any(login.service == service.spec.name for login in list_logins(state, vault, service.stack))


def find_moved_databases(before: ClusterState, after: ClusterState, vault: Vault, stack: StackName) -> Iterator[Risk]:
    """Yield a risk for each database that is told to use another directory, in which it would start empty."""
    for old in list_services(before, stack):
        stored = after.services.get(old.id)
        if stored is None or stored.value.revision == old.revision:
            continue
        volume_names = [name for name in sorted(list_written_volumes(before, old)) if name in before.volumes]
        if not volume_names:
            continue
        old_directory = find_data_directory(decrypt_spec(before, vault, old.id, old.spec).template)
        new_directory = find_data_directory(decrypt_spec(after, vault, old.id, stored.value.spec).template)
        if old_directory and new_directory and old_directory != new_directory:
            text = f"{old.id} gets another data directory, so it starts WITHOUT ITS DATA unless you have moved that"
            yield Risk(kind=RiskKind.DETACHES_DATA, subject=volume_names[0], text=text)
