"""Reads a stack's groups of services, with their candidates, from the cluster's state and its stored files."""

from collections.abc import Collection

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.catalog.manifests import config_of
from swarmlet.features.images.catalog.queries import find_image, find_manifest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.platforms import has_same_content, select_children
from swarmlet.features.updates.core.candidates import Group, list_groups
from swarmlet.features.updates.core.sources import VersionPlace, find_version_place
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageManifest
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
        if old_manifest is None or new_manifest is None:
            return False
        if old_manifest.pulled_digests:
            return _has_same_configuration(state, old_manifest, new_manifest, machines)
        return has_same_content(old_manifest, new_manifest, machines)

    return list_groups(state, stack, find_place, is_equivalent)


def _has_same_configuration(
    state: ClusterState, adopted: ImageManifest, upstream: ImageManifest, machines: Collection[str]
) -> bool:
    """Return whether an upstream image or index has an adopted image. An export keeps only the configuration's digest.

    That digest covers the content of the layers.
    """
    config = config_of(adopted)
    children = [find_manifest(state, upstream.repository, part.digest) for part in select_children(upstream, machines)]
    upstream_configs = [config_of(manifest) for manifest in (upstream, *children) if manifest]
    return config is not None and any(other and other.digest == config.digest for other in upstream_configs)
