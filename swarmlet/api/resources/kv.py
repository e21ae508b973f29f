"""Routes for the user key-value store, object listings and backups.

Values are stored under `kv/`, apart from the cluster's own objects, and agents never interpret them. A value is the raw
request body, within the store's size limits. Values are encrypted at rest (`secrets.state_keys`), so only voters can
read them. A backup is streamed as it is produced, so no node holds it in memory at once.

- `Swarmlet-Request: CLIENT:SEQUENCE` makes retries idempotent. A client numbers its writes in increasing order and
  sends one at a time. A repeated number returns the original result; an older one is rejected.
- `If-Match: REVISION`, `If-None-Match: *` or `?revision=REVISION` (0: must not exist) makes a write conditional (RFC
  9110, §13.1).
"""

import asyncio
import secrets
import time
from collections.abc import Mapping
from contextlib import aclosing

from aiohttp import web

import swarmlet
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.authorization import Permission, requires_permission
from swarmlet.api.contracts import BYTES
from swarmlet.api.problems import CompareFailed, NotFound, Superseded
from swarmlet.api.queries import Flag, Query, ReadQuery, WholeNumber, parse_whole_number
from swarmlet.api.requests import PEER, ApiRoutes, ensure_consistency, json_response, parse_query, stream_response
from swarmlet.api.schema import REVISION_HEADER, KeyListing, KeyView, WriteReply
from swarmlet.cluster.recovery.backup_file import IMAGES, MEDIA_TYPE, PIECE, BackupEncoder, BackupHeader
from swarmlet.errors import SwarmletError
from swarmlet.model.kinds import KINDS
from swarmlet.model.transaction import Delete, Put, RequestId, RevisionPrecondition, Transaction
from swarmlet.workloads.secrets import state_keys
from swarmlet.workloads.secrets.templates import ensure_state_key

ROOT = "/v1/kv/"
PREFIX = "kv/"
PAGE_MAX = 1_000
"""The most keys per page. Clients continue with `after`."""
REQUEST_HEADER = "Swarmlet-Request"
CLIENT_LENGTH_MAX = 100
CLIENT_PREFIX = "kv/"
"""Separates API client ids from the agents' own in the store's deduplication table."""
NONCE_BYTES = 16
"""Random bytes prepended to each value before encryption, to hide whether a key had that value before."""
routes = ApiRoutes()


class PageQuery(Query):
    """The query parameters that filter and paginate a key listing."""

    prefix: str = ""
    after: str | None = None
    limit: WholeNumber = PAGE_MAX


class RevisionQuery(Query):
    """The query parameter that makes a write conditional on a revision."""

    revision: WholeNumber | None = None


@routes.get("/v1/kv", query=(ReadQuery, PageQuery), returns=KeyListing)
@requires_permission(Permission.READ)
async def list_keys(request: web.Request) -> web.Response:
    """List the keys of the key-value store, one page at a time."""
    return await _listing(request, PREFIX)


@routes.get("/v1/objects/{kind}", query=(ReadQuery, PageQuery), returns=KeyListing)
@requires_permission(Permission.OPERATE)
async def list_objects(request: web.Request) -> web.Response:
    """List the names of the cluster's objects of one kind, without their contents."""
    kind = request.match_info["kind"]
    if kind + "/" not in KINDS:
        raise NotFound(f"unknown object kind '{kind}'; there is {', '.join(sorted(KINDS)).replace('/', '')}")
    return await _listing(request, kind + "/")


async def _listing(request: web.Request, namespace: str) -> web.Response:
    """Respond with one page of keys. Values are omitted, since a page of them could be a gigabyte."""
    peer = request.app[PEER]
    await ensure_consistency(parse_query(request, ReadQuery), peer)
    page = parse_query(request, PageQuery)
    limit, after = min(max(page.limit, 1), PAGE_MAX), page.after
    entries = peer.consensus.store.scan(
        namespace + page.prefix, after=None if after is None else namespace + after, limit=limit + 1
    )
    state = peer.consensus.replica.state
    lost = peer.vault.find_lost_data_keys(state)
    items = [
        KeyView.from_sources(
            entry,
            key=entry.key.removeprefix(namespace),
            size_bytes=_size_bytes(peer, entry.value),
            revision=entry.modified_revision,
            is_lost=(key := state_keys.state_key_of(state, entry.value)) is not None and key.secret.by in lost,
        )
        for entry in entries[:limit]
    ]
    revision = peer.consensus.store.revision
    return json_response(KeyListing(revision=revision, items=items, more=len(entries) > limit), revision)


class StateDiverged(SwarmletError):
    """This node's state has diverged from the majority's and is being repaired."""

    def __init__(self) -> None:
        super().__init__("this peer's state has diverged from the majority and is being repaired: use another peer")


class BackupQuery(Query):
    """The query parameter that selects a backup's content."""

    without_images: Flag = False
    """Leave out the files of pushed and loaded images."""


@routes.get("/v1/backup", query=(ReadQuery, BackupQuery), returns=MEDIA_TYPE)
@requires_permission(Permission.ADMINISTER, by_voter=True)
async def backup(request: web.Request) -> web.StreamResponse:
    """Stream a backup that includes every write acknowledged before the request.

    With `consistency=local`, back up this node's current state instead.
    """
    from swarmlet.images.backup import select_files, stream_files

    peer = request.app[PEER]
    await ensure_consistency(parse_query(request, ReadQuery), peer, default="linearizable")
    consensus = peer.consensus
    if consensus.machine.is_diverged:
        raise StateDiverged
    view, encoder = consensus.store.view(), BackupEncoder()
    files = {} if parse_query(request, BackupQuery).without_images else select_files(consensus.replica.state)
    head = BackupHeader(
        cluster=peer.cluster,
        node=peer.name,
        revision=view.revision,
        index=consensus.applied_index,
        term=consensus.raft.term,
        taken_at=time.time(),
        version=swarmlet.__version__,
        state_keys=state_keys.keys_for_backup(consensus.replica.state, peer.vault),
    )
    async with stream_response(request, {"Content-Type": MEDIA_TYPE, REVISION_HEADER: str(view.revision)}) as response:
        await response.write(encoder.start(head))
        for piece in view.snapshot_chunks():
            await response.write(encoder.add(PIECE, piece))
            await asyncio.sleep(0)  # yield to other tasks: with a fast reader the write never blocks
        if files:
            async with aclosing(stream_files(peer.images.distributor, files, [])) as chunks:
                async for chunk in chunks:
                    await response.write(await asyncio.to_thread(encoder.add, IMAGES, chunk))
        await response.write(encoder.finish())
    return response


@routes.get(ROOT + "{key:.+}", query=ReadQuery, returns=BYTES)
@requires_permission(Permission.INSPECT, by_voter=True)
async def read_object(request: web.Request) -> web.Response:
    """Return a key's value. The `ETag` is the revision of its last write."""
    peer, name = request.app[PEER], request.match_info["key"]
    await ensure_consistency(parse_query(request, ReadQuery), peer)
    store = peer.consensus.store
    entry = store.get(PREFIX + name)
    if entry is None:
        message = f"key '{name}' not found: see 'swarmlet cluster kv ls'"
        raise NotFound(message, headers={REVISION_HEADER: str(store.revision)})
    headers = {REVISION_HEADER: str(store.revision), "Content-Type": BYTES, "ETag": f'"{entry.modified_revision}"'}
    return web.Response(body=_decrypt_value(peer, entry.key, entry.value), headers=headers)


@routes.put(ROOT + "{key:.+}", body=BYTES, query=RevisionQuery)
@routes.delete(ROOT + "{key:.+}", query=RevisionQuery)
@requires_permission(Permission.DEPLOY)
async def write_object(request: web.Request) -> web.Response:
    """Write or delete a key, optionally on condition of its revision. Deleting a missing key succeeds."""
    peer, name = request.app[PEER], request.match_info["key"]
    key, is_put = PREFIX + name, request.method == "PUT"
    expected = parse_expected_revision(request.headers, parse_query(request, RevisionQuery).revision)
    transaction = Transaction(
        compares=() if expected is None else (RevisionPrecondition(key, expected),),
        operations=(Put(key, await _encrypt_value(peer, key, await request.read())) if is_put else Delete(key),),
        request=parse_request_id(request.headers),
    )
    result = await peer.consensus.submit(transaction)
    if not result.succeeded:
        if result.superseded:
            raise Superseded(request.headers[REQUEST_HEADER])
        entry = peer.consensus.store.get(key)
        raise CompareFailed(name, expected or 0, entry.modified_revision if entry else 0)
    response = json_response(WriteReply(revision=result.revision), result.revision)
    if is_put:
        response.headers["ETag"] = f'"{result.revision}"'
    return response


async def _encrypt_value(peer: AgentContext, key: str, value: bytes) -> bytes:
    state_key = await ensure_state_key(peer.consensus, peer.vault)
    state = peer.consensus.replica.state
    return state_keys.encrypt(state, peer.vault, state_key, key, secrets.token_bytes(NONCE_BYTES) + value)


def _decrypt_value(peer: AgentContext, key: str, stored: bytes) -> bytes:
    state = peer.consensus.replica.state
    if state_keys.state_key_of(state, stored) is None:
        return stored
    return state_keys.decrypt(state, peer.vault, key, stored)[NONCE_BYTES:]


def _size_bytes(peer: AgentContext, stored: bytes) -> int:
    is_clear = state_keys.state_key_of(peer.consensus.replica.state, stored) is None
    return len(stored) if is_clear else len(stored) - state_keys.OVERHEAD_BYTES - NONCE_BYTES


def parse_request_id(headers: Mapping[str, str]) -> RequestId | None:
    """Parse the `Swarmlet-Request` idempotency header, if present."""
    text = headers.get(REQUEST_HEADER)
    if text is None:
        return None
    client, _, sequence = text.rpartition(":")
    if not (0 < len(client) <= CLIENT_LENGTH_MAX and client.isascii() and client.isprintable()) or " " in client:
        raise web.HTTPBadRequest(
            text=(
                f"{REQUEST_HEADER}: expected CLIENT:SEQUENCE, where CLIENT is 1 to {CLIENT_LENGTH_MAX} "
                "printable ASCII characters without spaces"
            )
        )
    return RequestId(CLIENT_PREFIX + client, parse_whole_number(sequence, f"{REQUEST_HEADER}: the sequence"))


def parse_expected_revision(headers: Mapping[str, str], in_query: int | None) -> int | None:
    """Return the revision that a conditional write expects: 0 if the key must not exist, None if unconditional."""
    given: list[int] = []
    if (text := headers.get("If-Match")) is not None:
        given.append(parse_whole_number(text.strip('"'), "If-Match"))
    if (text := headers.get("If-None-Match")) is not None:
        if text != "*":
            raise web.HTTPBadRequest(text="If-None-Match: only * is supported, for a key that must not exist yet")
        given.append(0)
    if in_query is not None:
        given.append(in_query)
    if len(given) > 1:
        raise web.HTTPBadRequest(text="specify only one condition: If-Match, If-None-Match or ?revision=")
    return given[0] if given else None
