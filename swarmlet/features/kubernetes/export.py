"""Collect the facts about a deployed stack, and export it to Kubernetes."""

import asyncio

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.features.images.inspection import inspect_image
from swarmlet.features.images.services import ImageServices
from swarmlet.features.kubernetes.core import export_to_kubernetes, render_export_yaml
from swarmlet.features.kubernetes.core.facts import ClusterFacts
from swarmlet.features.kubernetes.schema import INSPECTION_TIMEOUT_S, ExportView
from swarmlet.model.bundles import BundleIndex, Listing
from swarmlet.model.ids import StackName
from swarmlet.model.image_facts import ImageFacts
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.secrets import SECRET_VALUES, SECRETS
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.encryption.templates import decrypt_spec


async def export_stack(
    agent: AgentContext, snapshot: ClusterSnapshot, stack: StackName, options: ExportOptions
) -> ExportView:
    """Export a stack on a voter. The result has the names of mounted files, but never their contents."""
    state = snapshot.state.copy()  # the live state keeps changing
    deadline = asyncio.get_running_loop().time() + INSPECTION_TIMEOUT_S
    own_services = services_of_stack(state, stack)
    specs = [decrypt_spec(state, agent.vault, id_, stored.value.spec) for id_, stored in own_services.items()]
    templates = [spec.template for spec in specs]
    images = await _inspect_images(agent, templates, deadline)

    # Collect the mounted files and the listings of mounted directories.
    files = list[FileMount]()
    mounted_sources = set[str]()
    for template in templates:
        files += template.files
        mounted_sources.update(mount.source for mount in template.mounts)
    listings = await _read_bundle_listings(agent, state, files)
    current_values = {stored.value.current for stored in state.tables[SECRETS].objects.values()}

    # Collect the volumes that the stack owns or mounts, with their disk usage, which determines the claims' sizes.
    volumes = {}
    used_bytes = {}
    for name, stored_volume in state.volumes.items():
        volume = stored_volume.value
        if volume.stack == stack or name in mounted_sources:
            volumes[name] = volume
            report = snapshot.observed.copy_report(volume.node, volume.id)
            if report:
                used_bytes[name] = report.used_bytes or 0

    def export() -> ExportView:
        """Build and render the manifests. This is CPU-bound, so it runs in a thread."""
        facts = ClusterFacts(
            images=images,
            other_services={
                id_: stored.value.spec for id_, stored in state.services.items() if id_ not in own_services
            },
            volumes=volumes,
            used_bytes=used_bytes,
            bundles={value: (listing, {}) for value, listing in listings.items()},  # without the files' contents
            superseded_values=frozenset(file.value for file in files) - current_values,
        )
        stack_spec = StackSpec(name=stack, services={spec.name: spec for spec in specs})
        exported = export_to_kubernetes(stack_spec, options, facts)
        return ExportView.from_sources(exported, stack=stack, text=render_export_yaml(exported))

    return await asyncio.to_thread(export)


async def _inspect_images(agent: AgentContext, templates: list[TaskTemplate], deadline: float) -> dict[str, ImageFacts]:
    """Return the facts about each image that the templates use, such as its HEALTHCHECK, VOLUMEs and users."""
    # Reading an image's layers is slow. It is requested only if a service sets a user or group, or mounts something.
    images_needing_files = set()
    for template in templates:
        if template.user or template.options.group_add or template.mounts or template.files:
            images_needing_files.add(template.image)

    image_services = agent.get(ImageServices)
    facts = {}
    for image in sorted({template.image for template in templates}):
        needs_files = image in images_needing_files
        facts[image] = await inspect_image(image_services, image, needs_files=needs_files, deadline=deadline)
    return facts


async def _read_bundle_listings(agent: AgentContext, state: ClusterState, files: list[FileMount]) -> dict[str, Listing]:
    """Return the file listing of each mounted bundle (an uploaded project path), by the ID of its stored index."""
    secret_values = state.tables[SECRET_VALUES].objects
    indexes = {}
    for file in files:
        if file.path:
            indexes[file.value] = agent.vault.load_envelope(state, secret_values[file.value].value).decrypt()

    bundles = agent.get(ImageServices).bundles
    listings = {}
    for value, index in indexes.items():
        listings[value] = await bundles.read_listing(BundleIndex.model_validate_json(index))
    return listings
