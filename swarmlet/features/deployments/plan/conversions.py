"""Find the PostgreSQL services whose new image cannot read their files, and plan the conversion of their data.

Names and tags decide nothing. An image tells its version in `PG_MAJOR` and its data directory in `PGDATA`, as the
official one and all that are built on it do. The files tell theirs in `PG_VERSION`, which is read only if the two
images differ.
"""

import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from posixpath import normpath
from typing import NamedTuple

from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.features.databases.directories import find_declared_directory
from swarmlet.features.databases.table import get_conversion
from swarmlet.features.databases.temporary import explain_missing_file
from swarmlet.features.deployments.plan.core import ConversionPlan
from swarmlet.features.images.environment import read_image_environment
from swarmlet.features.images.services import ImageServices
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.model.databases import DatabaseConversion, DatabaseLayout, may_start_server
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.images import UNBUILT_DIGEST
from swarmlet.model.objects import Service
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, claims_of, list_replicas, list_written_volumes
from swarmlet.model.volumes import MANAGED_CLASSES, Volume
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.services.upgraded_data import find_applied_spec
from swarmlet.workloads.encryption.templates import decrypt_spec

VERSION_PATTERN = r"[0-9]{1,3}(\.[0-9])?"
ROOT_USERS = ("", "0", "root")
"""The official images begin as root, and give the files to their own user."""
_KIND, _CONVERSION = get_conversion()


class Server(NamedTuple):
    """One release of a service with a PostgreSQL image."""

    service: Service
    layout: DatabaseLayout
    volume: Volume | None
    """The volume with its data directory. None if that is on none, or on one that has no data yet."""
    may_be_client: bool
    """Whether its command suggests a tool beside the server, such as one that takes backups."""
    user: str
    """The user that the service names, without a group."""
    missing_file: str
    """Why it would not start in the temporary containers of a conversion, with the remedy. Empty if it would."""


async def plan_conversions(
    agent: AgentContext, before: ClusterState, after: ClusterState, stack: StackName
) -> ConversionPlan:
    """Return the conversions that a change of a stack needs. Raises `AdmissionError` if one is not possible."""
    plan = ConversionPlan()
    for service in list_services(after, stack):
        image = service.spec.template.image
        previous = _find_previous(before, service)
        is_same_image = previous is not None and previous.spec.template.image == image
        runs_once = service.spec.job is not None or is_init_service(service.spec)
        if is_same_image or runs_once or image.endswith(UNBUILT_DIGEST):
            continue
        volumes = [_find_data(after, name) for name in sorted(list_written_volumes(after, service))]
        if volume := next(filter(None, volumes), None):
            await _examine(agent, after, previous, service, volume, plan)
    return plan


def describe_server(
    state: ClusterState, service: Service, template: TaskTemplate, variables: Mapping[str, str]
) -> Server | None:
    """Return the server that a service runs, or None if its image has none.

    Args:
        template: The service's template, decrypted.
        variables: The variables of its image.
    """
    version = variables.get(_CONVERSION.version_variable, "")
    directory = find_declared_directory(template, _KIND) or variables.get(_CONVERSION.directory_variable, "")
    if not re.fullmatch(VERSION_PATTERN, version) or not directory:
        return None

    # The innermost mount around the directory has its files.
    replica = list_replicas(state, service)[0]
    target = ""
    volume = None
    for claim in claims_of(state, service, replica.slot, replica.node):
        claim_target = normpath(claim.mount.target)
        if PurePosixPath(directory).is_relative_to(claim_target) and len(claim_target) > len(target):
            target = claim_target
            volume = None if claim.mount.read_only else _find_data(state, claim.name)
    layout = DatabaseLayout(version=version, target=target, directory=normpath(directory))
    return Server(
        service,
        layout,
        volume,
        may_be_client=not may_start_server(template),
        user=template.user.partition(":")[0],
        missing_file=explain_missing_file(template, target),
    )


def judge_versions(old: Server | None, new: Server, volume: Volume, files_version: str, plan: ConversionPlan) -> None:
    """Add the conversion of a volume's files to a plan, if they need one. Raises `AdmissionError`."""
    service = new.service
    version = new.layout.version
    if files_version in ("", version):
        return
    mismatch = f"The image has PostgreSQL {version}, but the volume {volume.name} has the data of {files_version}."
    if float(files_version) > float(version):
        remedy = (
            f"Keep version {files_version}, or go back with its earlier data: see 'swarmlet restore {service.stack}'."
        )
        raise _refuse(service, f"{mismatch} Data is not converted to an older version. {remedy}")
    if old is None or old.layout.version != files_version:
        remedy = f"Deploy the service with version {files_version} first, which the conversion needs."
        raise _refuse(service, f"{mismatch} {remedy}")
    if new.volume != volume:
        cause = f"The new version looks for it in {new.layout.directory}, which is not on that volume."
        raise _refuse(service, f"{mismatch} {cause} {_suggest_location(old, new)}")
    if new.user not in (old.user, *ROOT_USERS):
        cause = f"The user {new.user} may be unable to read it, so it cannot be converted."
        raise _refuse(service, f"{mismatch} {cause} Change 'user' in a separate deploy.")
    if old.missing_file:
        remedy = f"Deploy that change with version {files_version} first."
        raise _refuse(service, f"{mismatch} It cannot be converted. {old.missing_file} {remedy}")
    if new.missing_file:
        raise _refuse(service, f"{mismatch} It cannot be converted. {new.missing_file}")

    plan.by_volume[volume.name] = DatabaseConversion(service=service.spec.name, old=old.layout, new=new.layout)
    text = (
        f"{service.id} goes from PostgreSQL {files_version} to {version}. If approved, it is DOWN while its data is "
        "dumped, loaded into a new copy and compared. If that fails, the old version starts again. The old copy is "
        "kept for 'swarmlet restore', but a rollback keeps the new version"
    )
    plan.risks.append(Risk(kind=RiskKind.CONVERTS_DATA, subject=volume.name, text=text))


async def _examine(
    agent: AgentContext,
    state: ClusterState,
    previous: Service | None,
    service: Service,
    any_volume: Volume,
    plan: ConversionPlan,
) -> None:
    """Measure a service that gets another image, and add what it needs to a plan."""
    images = agent.get(ImageServices)

    async def read_variables(release: Service) -> dict[str, str] | None:
        return await read_image_environment(images, release.spec.template.image, any_volume.node)

    def describe(release: Service, variables: Mapping[str, str] | None) -> Server | None:
        if not variables or _CONVERSION.version_variable not in variables:
            return None
        template = decrypt_spec(state, agent.vault, release.id, release.spec).template
        return describe_server(state, release, template, variables)

    variables = await read_variables(service)
    new = describe(service, variables)
    if new is None and variables is not None:
        return
    old = describe(previous, await read_variables(previous)) if previous else None
    if new is None:
        if old and old.volume:
            cause = "The version of PostgreSQL in the new image is unknown, because the image cannot be read."
            raise _refuse(service, f"{cause} Try again when its registry responds, or pull it on the volume's node.")
        return
    if old is None or old.layout.version != new.layout.version:
        await _examine_files(agent, state, old, new, plan)


async def _examine_files(
    agent: AgentContext, state: ClusterState, old: Server | None, new: Server, plan: ConversionPlan
) -> None:
    """Read the version of a server's files, and add what it needs to a plan."""
    service = new.service
    writer = old or new
    volume = writer.volume
    # A volume that the service no longer mounts is the risk `detaches-data`.
    if volume is None or volume.name not in list_written_volumes(state, service):
        return
    if new.may_be_client and len(VolumeUsage(state).services_of(volume)) > 1:
        return
    if volume.volume_class not in MANAGED_CLASSES or len(list_replicas(state, service)) > 1:
        if old is not None:
            plan.risks.append(_build_unconverted_risk(old, new, volume))
        return

    try:
        files_version = await _read_version(agent, writer)
        has_new_files = old is not None and await _read_version(agent, new) == new.layout.version
    except SwarmletError as error:
        if old is None:
            return  # nothing suggests a change of the version, and a lost volume must not block its stack
        raise _refuse(service, f"The version of the data in {volume.name} cannot be read: {error}") from error
    if not has_new_files:
        judge_versions(old, new, volume, files_version, plan)
    elif files_version not in ("", new.layout.version):
        # The user may have converted the data already, but perhaps long ago.
        text = (
            f"{service.id} starts on the files that {new.layout.directory} already has, WITHOUT THE DATA of PostgreSQL "
            f"{files_version} in {writer.layout.directory}. To have that converted, remove those files first"
        )
        plan.risks.append(Risk(kind=RiskKind.DETACHES_DATA, subject=volume.name, text=text))


async def _read_version(agent: AgentContext, server: Server) -> str:
    """Return the major version of the files in a server's data directory, or "" if it has none."""
    volume = server.volume
    if volume is None or volume.volume_class not in MANAGED_CLASSES:
        return ""
    directory = PurePosixPath(server.layout.directory).relative_to(server.layout.target)
    return await agent.get(VolumeCalls).read_database_version(volume.node, volume.ref, str(directory))


def _find_previous(state: ClusterState, service: Service) -> Service | None:
    """Return the service as it last ran, or None if it is new."""
    stored = state.services.get(service.id)
    return stored.value.model_copy(update={"spec": find_applied_spec(state, stored.value)}) if stored else None


def _find_data(state: ClusterState, name: str) -> Volume | None:
    stored = state.volumes.get(name)
    return stored.value if stored and stored.value.is_provisioned else None


def _suggest_location(old: Server, new: Server) -> str:
    """Return the change of the Compose file with which the new version keeps its data on the old one's volume."""
    parent = str(PurePosixPath(old.layout.target).parent)
    mounts = new.service.spec.template.mounts
    is_named = any(mount.source and normpath(mount.target) == old.layout.target for mount in mounts)
    is_parent_free = all(normpath(mount.target) != parent for mount in mounts)
    if is_named and is_parent_free and parent != "/" and PurePosixPath(new.layout.directory).is_relative_to(parent):
        change = f"under 'volumes', replace ':{old.layout.target}' with ':{parent}'"
    else:
        change = f"under 'environment', write 'PGDATA: {old.layout.directory}', and leave 'volumes' as it was"
    # The old version would not find its data after a change of the mount alone, and an update changes only images.
    return f"Write the new image into your Compose file, and {change}. Then run 'swarmlet deploy --rehearse'."


def _build_unconverted_risk(old: Server, new: Server, volume: Volume) -> Risk:
    text = (
        f"{new.service.id} goes from PostgreSQL {old.layout.version} to {new.layout.version}, which CANNOT READ ITS "
        "DATA. Only a service with one replica on a managed volume is converted. Approve this only if you convert the "
        "data yourself"
    )
    return Risk(kind=RiskKind.DETACHES_DATA, subject=volume.name, text=text)


def _refuse(service: Service, message: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("database-version", service.key, message, key="image"))
