"""Find the risks of a deploy: the ways in which it could lose data. Each holds it until someone approves.

An everyday deploy must have none. docs/internals/design/deployments.md lists every warning, and why it is no risk.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from posixpath import normpath

from swarmlet.api.schema.stacks import SentPathView
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.databases import DatabaseKind, identify_server, list_command_arguments
from swarmlet.model.deployments import Deployment, Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.model.volumes import MANAGED_CLASSES
from swarmlet.workloads.controllers.stacks.deployments import (
    find_endangered_databases,
    list_services,
    list_volume_groups,
)
from swarmlet.workloads.encryption.templates import decrypt_spec

TEXT_CHARACTERS_MAX = 2_000
DEFAULT_DATA_DIRECTORIES = {DatabaseKind.POSTGRES: "/var/lib/postgresql/data", DatabaseKind.MYSQL: "/var/lib/mysql"}
IMAGE_DEFAULT = "the image's default"
"""Stands for a data directory that is not known, and so differs from any that a file names."""


def merge_risks(risks: Iterable[Risk]) -> list[Risk]:
    """Return one risk for each id, with the texts of all that share it."""
    risks_by_id: dict[str, list[Risk]] = {}
    for risk in risks:
        risks_by_id.setdefault(risk.id, []).append(risk)
    merged = []
    for same_id in risks_by_id.values():
        texts = dict.fromkeys(risk.text for risk in same_id)
        merged.append(same_id[0].model_copy(update={"text": ". ".join(texts)[:TEXT_CHARACTERS_MAX]}))
    return merged


def find_file_deletions(sent_paths: Iterable[SentPathView]) -> Iterator[Risk]:
    """Yield a risk for each volume that loses files which Git does not have, since they may be the only copies."""
    for path in sent_paths:
        if not path.untracked_count:
            continue
        more_count = path.untracked_count - len(path.untracked)
        names = ", ".join(path.untracked) + (f" and {more_count} more" if more_count else "")
        text = (
            f"{path.path} no longer has {names}, which Git does not track, so they are DELETED from the volume "
            f"{path.volume}. If they are build output that no service writes to, mount {path.path} with ':ro'"
        )
        yield Risk(kind=RiskKind.DELETES_FILES, subject=path.volume, text=text)


def find_unsaved_databases(before: ClusterState, deployment: Deployment) -> Iterator[Risk]:
    """Yield a risk for each database volume that a deployment may convert, and that gets no snapshot."""
    # Only the volumes that the cluster manages can have a snapshot.
    managed_names: set[str] = set()
    for group in list_volume_groups(before, deployment.stack):
        managed_names.update(volume.name for volume in group)
    written_names: set[str] = set()
    for service in list_services(before, deployment.stack):
        written_names |= list_written_volumes(before, service)

    unsaved_names = managed_names - deployment.snapshots.keys()
    for database in find_endangered_databases(before, deployment.stack, deployment.services, deployment.data_writers):
        for name in sorted(database.volumes & unsaved_names):
            text = (
                f"{database.writer} may convert the data of {database.name}, whose volumes are too large for a quick "
                "snapshot. Pass --snapshot to copy them, or write 'x-swarmlet: {btrfs: true}' under its volumes"
            )
            yield Risk(kind=RiskKind.CANNOT_BE_UNDONE, subject=name, text=text)

        # A host path or a share can never have a snapshot. Asking before each migration would teach users to approve
        # without reading, so only a new image of the database itself counts.
        if database.name not in deployment.data_writers:
            continue
        for name in sorted(database.volumes - managed_names):
            stored = before.volumes.get(name)
            if stored is not None and stored.value.volume_class not in MANAGED_CLASSES and name in written_names:
                text = (
                    f"the new image of {database.name} may convert its data in {stored.value.path or name}, which "
                    "cannot have a snapshot. Copy that data first"
                )
                yield Risk(kind=RiskKind.CANNOT_BE_UNDONE, subject=name, text=text)


def find_moved_databases(before: ClusterState, after: ClusterState, vault: Vault, stack: StackName) -> Iterator[Risk]:
    """Yield a risk for each database that is told to use another directory, in which it would start empty."""
    for old in list_services(before, stack):
        stored = after.services.get(old.id)
        if stored is None or stored.value.revision == old.revision:
            continue
        volume_names = [name for name in sorted(list_written_volumes(before, old)) if name in before.volumes]
        if not volume_names:
            continue
        old_directory = _find_data_directory(decrypt_spec(before, vault, old.id, old.spec).template)
        new_directory = _find_data_directory(decrypt_spec(after, vault, old.id, stored.value.spec).template)
        if old_directory and new_directory and old_directory != new_directory:
            text = f"{old.id} gets another data directory, so it starts WITHOUT ITS DATA unless you have moved that"
            yield Risk(kind=RiskKind.DETACHES_DATA, subject=volume_names[0], text=text)


def _find_data_directory(template: TaskTemplate) -> str:
    """Return the directory in which a database server keeps its files, or "" if the template runs no known one."""
    kind = identify_server(template)
    directory = template.environment.get("PGDATA", "")
    # An option overrides the variable. Its value follows `=`, or else is the next argument.
    for argument, next_argument in pairwise([*list_command_arguments(template), ""]):
        option, _, value = argument.partition("=")
        is_postgres_option = kind is DatabaseKind.POSTGRES and option in ("-D", "data_directory")
        if option == "--datadir" or is_postgres_option:
            directory = value or next_argument
    if directory:
        return normpath(directory)
    if kind not in DEFAULT_DATA_DIRECTORIES:
        return ""
    # Images differ in their defaults. A mount at the usual directory shows that this image uses it.
    usual_directory = DEFAULT_DATA_DIRECTORIES[kind]
    is_mounted = any(normpath(mount.target) == usual_directory for mount in template.mounts)
    return usual_directory if is_mounted else IMAGE_DEFAULT
