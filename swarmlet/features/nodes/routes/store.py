"""Routes for the store as a whole: listings of its objects, and backups.

A backup is streamed as it is produced, so no node holds it in memory at once.
"""

import asyncio
from contextlib import aclosing

from aiohttp import web

import swarmlet
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import REVISION_HEADER, KeyListing, KeyView
from swarmlet.cluster.pki.vault import get_backup_recipients
from swarmlet.cluster.recovery.backup_file import IMAGES, PIECE, BackupEncoder, BackupHeader
from swarmlet.errors import SwarmletError
from swarmlet.features.images.services import ImageServices
from swarmlet.features.nodes import endpoints
from swarmlet.features.nodes.endpoints import PAGE_MAX, PageQuery, StateBackupQuery
from swarmlet.model.kinds import KINDS

routes = Routes()


@routes.view(endpoints.LIST_OBJECTS)
def list_objects(_snapshot: ClusterSnapshot, call: Call[None, PageQuery]) -> KeyListing:
    """List the names and sizes of the cluster's objects of one kind, one page at a time."""
    kind = call.path["kind"]
    if kind + "/" not in KINDS:
        raise NotFound(f"unknown object kind '{kind}'; there is {', '.join(sorted(KINDS)).replace('/', '')}")

    agent = call.agent
    namespace = kind + "/"
    page = call.query
    limit = min(max(page.limit, 1), PAGE_MAX)
    after_key = None if page.after is None else namespace + page.after
    # The extra entry shows whether there is another page.
    entries = agent.consensus.store.scan(namespace + page.prefix, after=after_key, limit=limit + 1)

    items = []
    for entry in entries[:limit]:
        name = entry.key.removeprefix(namespace)
        items.append(
            KeyView.from_sources(entry, key=name, size_bytes=len(entry.value), revision=entry.modified_revision)
        )
    revision = agent.consensus.store.revision
    return KeyListing(revision=revision, items=items, more=len(entries) > limit)


class StateDiverged(SwarmletError):
    """This node's state has diverged from the majority's and is being repaired."""

    def __init__(self) -> None:
        super().__init__("this peer's state has diverged from the majority and is being repaired: use another peer")


@routes.handle(endpoints.DOWNLOAD_STATE_BACKUP, by_voter=True)
async def backup(call: Call[None, StateBackupQuery]) -> web.StreamResponse:
    """Stream a backup that includes every write acknowledged before the request.

    With `consistency=local`, back up this node's current state instead.
    """
    from swarmlet.features.images.backup import select_files, stream_files

    call.audit_read()
    agent = call.agent
    await call.read_snapshot(default="linearizable")  # only waits until the local store is fresh enough
    consensus = agent.consensus
    if consensus.machine.is_diverged:
        raise StateDiverged
    # Such a file would hold the keys to all environments in plaintext, and yet could not bring back a secret.
    if not get_backup_recipients(consensus.replica.state):
        raise web.HTTPConflict(
            text="No backup was made, because the cluster has no key to encrypt it for. Create one with 'age-keygen', "
            "keep it outside the cluster, and run 'swarmlet cluster backup recipients PUBLIC_KEY'."
        )
    store_view = consensus.store.view()
    encoder = BackupEncoder(consensus.replica.state.active_feature_level)
    files = {} if call.query.without_images else select_files(consensus.replica.state)
    header = BackupHeader(
        cluster=agent.cluster,
        node=agent.name,
        revision=store_view.revision,
        index=consensus.applied_index,
        term=consensus.raft.term,
        taken_at=call.now(),
        version=swarmlet.__version__,
    )
    async with stream_response(
        call.request, {"Content-Type": endpoints.BACKUP_MEDIA_TYPE, REVISION_HEADER: str(store_view.revision)}
    ) as response:
        await response.write(encoder.start(header))
        for piece in store_view.snapshot_chunks():
            await response.write(encoder.add(PIECE, piece))
            await asyncio.sleep(0)  # yield to other tasks: with a fast reader the write never blocks
        if files:
            # The stream itself marks the files that no node can deliver, so the list of `missing` ones is not needed.
            async with aclosing(stream_files(agent.get(ImageServices).distributor, files, missing=[])) as chunks:
                async for chunk in chunks:
                    await response.write(await asyncio.to_thread(encoder.add, IMAGES, chunk))
        await response.write(encoder.finish())
    return response
