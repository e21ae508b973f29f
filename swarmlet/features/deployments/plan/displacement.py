"""Find the running services that a deploy takes away: those that its files lack, and those of another project.

A stack is named after its directory by default, so two projects in directories called `app` meet in one stack. The same
project, though, comes from other directories too: CI, a connected repository, a second computer. Git tells the two
cases apart where it can, and on one machine so does the directory itself. Otherwise a deploy from another directory
must leave each service recognizable.
"""

from collections.abc import Iterator, Set
from typing import NamedTuple

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.undo.detached_data import shorten_image
from swarmlet.model.deployments import LAST_RELEASE_ID, SAVED_DATA, Risk, RiskKind
from swarmlet.model.encrypted_fields import get_field_ciphertexts
from swarmlet.model.ids import StackName
from swarmlet.model.images import is_pushed
from swarmlet.model.objects import Service
from swarmlet.model.repositories import RepositoryPlace
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import has_completed
from swarmlet.workloads.encryption.sources import ProjectInputs, load_deployed_inputs, load_project_inputs
from swarmlet.workloads.encryption.templates import decrypt_spec

_OTHER_REPOSITORY = "These files are from another Git repository"
_OTHER_DIRECTORY = "These files are in another directory of the same machine, and nothing shows that it is a clone"


class _Origins(NamedTuple):
    """How the place that a deploy comes from relates to that of the current deployment."""

    is_same_project: bool
    other_project_sign: str
    """Why it is taken for another project whatever its services are, or ""."""
    earlier_folder: str


def find_displaced_services(
    before: ClusterState, after: ClusterState, vault: Vault, stack: StackName, request: DeployRequest
) -> Iterator[Risk]:
    """Yield a risk if another project replaces the stack, and one for each running service that is removed."""
    if not list_services(before, stack):
        yield from _find_other_heir(before, after, vault, stack, request)
        return

    removed = []
    replaced = []
    for service in list_services(before, stack):
        stored = after.services.get(service.id)
        if stored is None:
            removed.append(service)
        elif stored.value.revision != service.revision or stored.value.spec.ingress != service.spec.ingress:
            replaced.append((service, stored.value))
    if not (removed or replaced):
        return

    origins = _compare_origins(load_deployed_inputs(before, vault, stack), request)
    cause = origins.other_project_sign
    for old, new in replaced:
        if cause or origins.is_same_project:
            break
        old_spec = decrypt_spec(before, vault, old.id, old.spec)
        new_spec = decrypt_spec(after, vault, new.id, new.spec)
        cause = _describe_stranger(old_spec, new_spec, are_two_folders=bool(origins.earlier_folder and request.folder))
    if cause:
        yield _build_project_risk(stack, origins, cause)

    added = [service for service in list_services(after, stack) if service.id not in before.services]
    # A stored command is only a placeholder, and that of a dry run's new service is plaintext.
    new_specs = {new.id: decrypt_spec(after, vault, new.id, new.spec) for new in added}
    for service in removed:
        old_spec = decrypt_spec(before, vault, service.id, service.spec)
        successor = next((new for new in added if _runs_same_program(old_spec, new_specs[new.id])), None)
        if successor is not None and (origins.is_same_project or successor.revision == service.revision):
            added.remove(successor)  # it is only renamed
        elif _is_running(before, service):
            yield _build_removal_risk(service, origins)


def _find_other_heir(
    before: ClusterState, after: ClusterState, vault: Vault, stack: StackName, request: DeployRequest
) -> Iterator[Risk]:
    """Yield a risk if another project would get the volumes that a removed stack has left."""
    record = before.tables[SAVED_DATA].objects.get(f"{stack}/{LAST_RELEASE_ID}")
    release = record.value.release if record else None
    if release is None:
        return
    origins = _compare_origins(load_project_inputs(before, vault, release), request)
    earlier_images = {shorten_image(spec) for spec in release.services.values()}
    for service in list_services(after, stack):
        if origins.is_same_project or list_written_volumes(after, service).isdisjoint(before.volumes):
            continue
        image = shorten_image(service.spec)
        if origins.other_project_sign or image not in earlier_images:
            cause = origins.other_project_sign or f"No service of it has run {image}"
            yield _build_project_risk(stack, origins, cause)
            return


def _build_project_risk(stack: StackName, origins: _Origins, cause: str) -> Risk:
    place = f" from {origins.earlier_folder}" if origins.earlier_folder else ""
    text = (
        f"{stack} was deployed{place}, and ANOTHER PROJECT seems to replace it and get its data. {cause}. If it is "
        "another one, give it its own 'name' in its Compose file"
    )
    return Risk(kind=RiskKind.OTHER_PROJECT, subject=stack, text=text)


def choose_recorded_place(
    state: ClusterState, vault: Vault, stack: StackName, request: DeployRequest
) -> RepositoryPlace | None:
    """Return the repository to record in the source of a deployment. An edit keeps that of the edited source."""
    if request.edits:
        return load_deployed_inputs(state, vault, stack).repository
    # How the stack was named is no part of its source.
    return request.repository and request.repository.model_copy(update={"is_name_implied": False})


def _compare_origins(deployed: ProjectInputs, request: DeployRequest) -> _Origins:
    is_same_folder = bool(request.edits) or request.folder == deployed.folder
    old = deployed.repository
    new = request.repository
    if old is None or new is None:
        return _Origins(is_same_folder, "", deployed.folder)
    if old.directory and old.directory == new.directory:
        return _Origins(True, "", deployed.folder)

    # A directory that was moved keeps its inode, and one that was made again keeps its path.
    is_same_machine = bool(old.machine) and old.machine == new.machine
    is_twin = is_same_machine and old.inode != new.inode and not is_same_folder and new.is_name_implied
    twin_sign = _OTHER_DIRECTORY if is_twin else ""
    shares_name = not set(old.names).isdisjoint(new.names)
    if old.first_commits and new.first_commits:
        # Unrelated repositories can have one name, but a history can also be rewritten.
        is_same = not set(old.first_commits).isdisjoint(new.first_commits) or (shares_name and is_same_folder)
    elif old.names and new.names:
        is_same = shares_name
    else:
        return _Origins(is_same_folder, twin_sign, deployed.folder)
    if not is_same:
        return _Origins(False, _OTHER_REPOSITORY, deployed.folder)
    # One repository can have several projects.
    return _Origins(True, "", deployed.folder) if old.path == new.path else _Origins(False, twin_sign, deployed.folder)


def _describe_stranger(old: ServiceSpec, new: ServiceSpec, *, are_two_folders: bool) -> str:
    """Return why a service is not recognizable in its new spec, or "" if it is."""
    if shorten_image(old) != shorten_image(new):
        return f"{old.name} runs {shorten_image(new)} instead of {shorten_image(old)}"
    if _share_nothing(_list_addresses(old), _list_addresses(new)):
        return f"{old.name} keeps none of its hosts and published ports"
    if get_field_ciphertexts(old.template):
        return ""  # the key was lost in a restore, and only a deploy can repair the stack
    if _share_nothing(old.template.environment.items(), new.template.environment.items()):
        if old.template.command != new.template.command:
            return f"{old.name} keeps neither its command nor any variable"
        # This sign alone is too weak for a request that has no folder, such as one from the dashboard.
        if are_two_folders and old.template.writes_data:
            return f"{old.name} keeps the value of none of its variables"
    return ""


def _share_nothing(old: Set[object], new: Set[object]) -> bool:
    return bool(old) and bool(new) and old.isdisjoint(new)


def _list_addresses(spec: ServiceSpec) -> set[str]:
    addresses = {str(port.published) for port in spec.template.published_ports if port.published}
    return addresses | {route.host for route in spec.ingress}


def _runs_same_program(old: ServiceSpec, new: ServiceSpec) -> bool:
    # A built image is named after its service.
    are_built = all(is_pushed(spec.template.image) and shorten_image(spec) == spec.name for spec in (old, new))
    has_same_image = are_built or shorten_image(old) == shorten_image(new)
    old_arguments = (old.template.entrypoint, old.template.command)
    return has_same_image and old_arguments == (new.template.entrypoint, new.template.command)


def _is_running(state: ClusterState, service: Service) -> bool:
    """Return whether a service runs, or will run again by itself."""
    if service.is_stopped or not service.spec.replicas:
        return False
    is_scheduled = service.spec.job is not None and bool(service.spec.job.schedule)
    return is_scheduled or not has_completed(state, service)


def _build_removal_risk(service: Service, origins: _Origins) -> Risk:
    text = f"{service.id} is REMOVED, because these files lack it. Check for a forgotten profile or Compose file"
    if not origins.is_same_project and origins.earlier_folder:
        text += f", and that this is the project that was deployed from {origins.earlier_folder}"
    return Risk(kind=RiskKind.REMOVES_SERVICES, subject=service.spec.name, text=text)
