"""Adds images whose blobs have arrived to the cluster's catalog."""

from collections.abc import Sequence
from functools import partial

from swarmlet.api.call import Call
from swarmlet.api.schema import WriteReply
from swarmlet.features.images.catalog import changes
from swarmlet.features.images.catalog.queries import list_files, require_manifest
from swarmlet.features.images.services import ImageServices
from swarmlet.model.images import ImageManifest, ImageTag, is_pushed
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, put


async def record_images(call: Call, parts: Sequence[ImageManifest], tags: Sequence[ImageTag]) -> WriteReply:
    """Replicate and record manifests whose files this node or their holders have.

    An index must precede its children in `parts`.
    """
    agent = call.agent
    for part in reversed(parts):  # children first, because a pushed index is refused without them
        for digest in list_files([part]):
            await agent.get(ImageServices).distributor.commit(part.repository, digest, is_loaded=True)
        record = part.model_copy(update={"created_at": call.now(), "was_loaded": not is_pushed(part.repository)})
        await call.commit(partial(changes.build_manifest_record, manifest=record))

    def bind_tags(state: ClusterState) -> Transaction:
        writes = tuple(put(tag.key, tag) for tag in tags)
        reason = ", ".join(tag.key for tag in tags[:3])  # names only the first few, to stay short
        step = Transaction((), writes, reason=reason)
        for tag in tags:
            step = step.merge(changes.build_use(state, require_manifest(state, tag.repository, tag.digest)))
        return step

    return await call.commit(bind_tags)
