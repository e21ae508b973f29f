"""Routes that list, inspect, tag, remove and prune images. `transfers` has those that move content."""

import asyncio

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.queries import StackQuery
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.images import endpoints
from swarmlet.features.images.catalog.changes import (
    build_manifest_removal,
    build_tag,
    build_tag_removal,
    check_not_managed,
)
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.endpoints import ImageQuery
from swarmlet.features.images.pruning import NodePruner
from swarmlet.features.images.schema import images as schema
from swarmlet.features.images.schema.images import ImagePruneReply, ImagePruneRequest, ImageTagRequest
from swarmlet.features.images.views import VisibleImages, qualify_target
from swarmlet.model.access import Permission
from swarmlet.model.images import ImageManifest, owning_stack
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_size
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

routes = Routes()


@routes.view(endpoints.LIST_IMAGES, in_thread=True)
def list_images(snapshot: ClusterSnapshot, call: Call[None, StackQuery]) -> list[schema.ImageView]:
    """List the images, or those that were pushed to one stack."""
    return list(VisibleImages(snapshot, call.principal).list(call.query.stack))


@routes.view(endpoints.GET_IMAGE)
def get_image(snapshot: ClusterSnapshot, call: Call[None, ImageQuery]) -> schema.ImageDetails:
    """Return an image with its manifests, layers and attached artifacts."""
    images = VisibleImages(snapshot, call.principal)
    return images.describe(*images.find(call.query.name))


@routes.handle(endpoints.TAG_IMAGE)
async def tag_image(call: Call[ImageTagRequest]) -> WriteReply:
    """Give an image another name. In another repository it is linked with its attached artifacts, not copied."""
    request = call.body
    repository, tag = qualify_target(request.target)
    _check_may_change(call, repository)
    await call.agent.consensus.read_barrier()

    def build(state: ClusterState) -> Transaction:
        image, _ = find_visible_image(call, request.source)
        check_permission(call.principal, Permission.INSPECT, owning_stack(image.repository))
        return build_tag(state, image, repository, tag, call.now())

    return await call.commit(build)


@routes.handle(endpoints.REMOVE_IMAGE)
async def remove_image(call: Call[None, ImageQuery]) -> WriteReply:
    """Remove a tag or, given a digest, an unused image with all its tags."""
    name = call.query.name
    await call.agent.consensus.read_barrier()

    def build(state: ClusterState) -> Transaction:
        image, tag = find_visible_image(call, name)
        _check_may_change(call, image.repository)
        text = f"The image {name} is deleted with all its tags."
        if tag:
            text = f"The tag {name} is removed. An image without a tag is deleted once nothing uses it."
        call.declare_losses([Loss(kind=LossKind.IMAGE, subject=name, text=text)])
        if tag:
            return build_tag_removal(state, image.repository, tag)
        return build_manifest_removal(state, image.repository, image.digest)

    return await call.commit(build)


@routes.handle(endpoints.PRUNE_IMAGES)
async def prune_images(call: Call[ImagePruneRequest]) -> ImagePruneReply:
    """Delete untagged and cached images that no service, retained revision or task uses, and the nodes' old builds."""
    agent = call.agent
    pruner = agent.get(NodePruner)
    age_s = call.body.older_than_s
    await agent.consensus.read_barrier()
    now = call.now()
    retention = Retention(upload_s=age_s, cache_s=age_s)

    async def build_next(state: ClusterState) -> Transaction:
        """Return the next batch of deletions, planned from the current state because each commit changes it."""
        remaining = await asyncio.to_thread(find_garbage, state.copy(), now, retention)
        return remaining.transactions[0] if remaining.transactions else Transaction((), ())

    garbage = await asyncio.to_thread(find_garbage, agent.consensus.replica.state.copy(), now, retention)
    text = "The nodes' build caches and unused old builds are deleted."
    losses = [Loss(kind=LossKind.IMAGE, subject="nodes", text=text)]
    if garbage.transactions:
        amount = f"{len(garbage.manifests)} manifests and {format_size(garbage.size_bytes)}"
        text = f"The registry's unused images that are cached or have no tag are deleted: {amount}."
        losses.append(Loss(kind=LossKind.IMAGE, subject="registry", text=text))
    call.declare_losses(losses)
    if call.is_dry_run:
        image_count, _ = await pruner.prune_all(age_s, is_dry_run=True)
        summary = f"remove {len(garbage.manifests)} manifests and {format_size(garbage.size_bytes)} from the registry"
        summary += f", and at least {image_count} images from the nodes"
        call.end_dry_run(summary, changes=bool(garbage.transactions or image_count))  # does not return
    # The first plan only gives the number of batches. `build_next` plans each batch again.
    for _ in garbage.transactions:
        await call.commit(build_next)
    image_count, warnings = await pruner.prune_all(age_s, is_dry_run=False)
    return schema.ImagePruneReply(
        revision=call.revision,
        manifests=len(garbage.manifests),
        size_bytes=garbage.size_bytes,
        node_images=image_count,
        warnings=warnings,
    )


def find_visible_image(call: Call, name: str) -> tuple[ImageManifest, str]:
    """Return the image that a name refers to, and its tag. Raises `NotFound` also if the caller may not see it."""
    return VisibleImages(call.agent.take_snapshot(), call.principal).find(name)


def _check_may_change(call: Call, repository: str) -> None:
    """Require `deploy` for a stack's repository or `operate` for any other, and refuse the release repository."""
    stack = owning_stack(repository)
    check_permission(call.principal, Permission.DEPLOY if stack else Permission.OPERATE, stack)
    check_not_managed(repository)
