"""Reads a stack's groups of services, with their candidates, from the cluster's state and its stored files."""

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.platforms import has_same_content
from swarmlet.features.updates.core.candidates import Group, list_groups
from swarmlet.features.updates.core.sources import VersionPlace, find_version_place
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.sources import StackSource, decrypt_source
from swarmlet.workloads.encryption.variables import decrypt_variables


def load_source(agent: AgentContext, state: ClusterState, stack: StackName) -> StackSource:
    """Return the files of a stack's current deployment, or none if they are not stored. Raises `SwarmletError`."""
    current = state.current_deployment(stack)
    if current is None or not current.value.source:
        return StackSource(files={})
    return decrypt_source(state, agent.vault, stack, current.value.source)


def load_groups(agent: AgentContext, state: ClusterState, stack: StackName) -> list[Group]:
    """Return a stack's groups. Only a voter can. Raises `SwarmletError`."""
    source = load_source(agent, state, stack)
    variables = decrypt_variables(state, agent.vault, stack) | source.variables
    machines = agent.get(ImageServices).resolver.list_machines()

    def find_place(service: str, tag: str) -> VersionPlace | None:
        place = source.project.image_places.get(service)
        return find_version_place(source.files, variables, place, tag) if place else None

    def is_equivalent(old: ImageReference, new: ImageReference) -> bool:
        old_manifest = find_image(state, old)
        new_manifest = find_image(state, new)
        return bool(old_manifest and new_manifest and has_same_content(old_manifest, new_manifest, machines))

    return list_groups(state, stack, find_place, is_equivalent)
