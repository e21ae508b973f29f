"""The cluster's ring of keys: what every node has, and the three steps of a rotation. Keys are named by their ids."""

from collections import Counter

from aiohttp import web

from swarmlet.api.access.rights import Right, needs
from swarmlet.api.queries import Flag, Query
from swarmlet.api.requests import PEER, ApiRoutes, answer, body, is_dry_run, query, would
from swarmlet.api.schema.cluster import KeyringView, KeyUse, NodeKeysView
from swarmlet.cluster.identity.keyring import NodeKeys

routes = ApiRoutes()


class ForceQuery(Query):
    force: Flag = False


@routes.get("/v1/keyring", returns=KeyringView)
@needs(Right.ADMINISTER, by_voter=True)
async def list_keys(request: web.Request) -> web.Response:
    return _answer(request, await request.app[PEER].rotation.look())


@routes.post("/v1/keyring/keys", returns=KeyringView)
@needs(Right.ADMINISTER)
async def install_key(request: web.Request) -> web.Response:
    key, found = await request.app[PEER].rotation.install(dry_run=is_dry_run(request))
    if is_dry_run(request):
        return _foretold(request, "install a new key", found)
    return _answer(request, found, key)


@routes.put("/v1/keyring/primary", body=KeyUse, returns=KeyringView)
@needs(Right.ADMINISTER)
async def use_key(request: web.Request) -> web.Response:
    wanted = await body(request, KeyUse)
    found = await request.app[PEER].rotation.use(wanted.key, dry_run=is_dry_run(request))
    if is_dry_run(request):
        changes = any(node.keys[0] != wanted.key for node in found if node.keys)
        return _foretold(request, f"seal with key {wanted.key}", found, changes)
    return _answer(request, found, wanted.key)


@routes.delete("/v1/keyring/keys/{key}", query=ForceQuery, returns=KeyringView)
@needs(Right.ADMINISTER)
async def remove_key(request: web.Request) -> web.Response:
    """`force=1`: also when a node is away and could be locked out."""
    key, force = request.match_info["key"], query(request, ForceQuery).force
    found = await request.app[PEER].rotation.remove(key, force, dry_run=is_dry_run(request))
    if is_dry_run(request):
        return _foretold(request, f"remove key {key}", found)
    return _answer(request, found, key)


def _foretold(request: web.Request, step: str, found: list[NodeKeys], changes: bool = True) -> web.Response:
    missed = [f"{node.name} would not be told ({node.problem})" for node in found if node.problem]
    summary = f"{step} on {len(found) - len(missed)} of {len(found)} nodes"
    return would(request, summary, changes=changes, warnings=missed)


def _answer(request: web.Request, found: list[NodeKeys], key: str = "") -> web.Response:
    return answer(keyring_view(found, key), request.app[PEER].consensus.store.revision)


def keyring_view(found: list[NodeKeys], key: str = "") -> KeyringView:
    seals = Counter(node.keys[0] for node in found if node.keys)
    known = {each for node in found for each in node.keys}
    return KeyringView(
        key=key,
        keys=sorted(known, key=lambda each: (-seals[each], each)),
        nodes=[
            NodeKeysView.of(node, node=node.name, node_id=node.node, primary=node.keys[0] if node.keys else "")
            for node in found
        ],
    )
