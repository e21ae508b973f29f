"""What routes have in common: read a request, look at one moment or commit a change, answer.

- A view of the whole cluster is made `aside`, from a copy, one at a time: it may keep a core busy for
  seconds, and meanwhile a peer has heartbeats to answer and bytes to carry.
- Once a `streamed` answer has begun, an error can't be told in it any more: the connection ends without the body's end
  then, so that nobody takes a part for the whole.
"""

import asyncio
import random
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar

import structlog
from aiohttp import web
from msgspec.structs import replace
from pydantic import BaseModel

from swarmlet._util.backoff import Backoff
from swarmlet._util.waiting import listening, wait_at_most
from swarmlet.api.access.rights import Right, check_right, principal_of, requirement_of
from swarmlet.api.peer import Moment, Peer
from swarmlet.api.schema import DRY_RUNS, REVISION_HEADER, ROOT, Listing, WriteReply
from swarmlet.api.schema.stacks import PlanView
from swarmlet.cluster.raft.leader_calls import NoLeader
from swarmlet.cluster.transport import RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import StackName
from swarmlet.model.releases.versions import LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import Refused
from swarmlet.workloads.admission.refusals import known_stack
from swarmlet.workloads.controllers.nodes.feature_level import behind

if TYPE_CHECKING:
    from swarmlet.workloads.compose import ParsedStack

PEER = web.AppKey("peer", Peer)
PLAN = ROOT + "stacks/{stack}/plan"
"""The dry run of a deploy."""
COMMITTED = re.compile(
    ROOT + "((stacks|services|nodes|jobs|runs|policies|secrets|configs|access|certificates)/"
    "|voters|recipients|oidc|silences|receivers/[^/]+$)"
)
"""The beginnings of the paths that are written by `commit`."""
CHECKED_BY_HANDLER = re.compile(ROOT + "(tasks/[^/]+/retry$|join-tokens$|ca/|keyring/)")
"""Those of other changes with a dry run: their handlers stop after the checks, and answer by `would`."""
CONFLICT_ATTEMPTS_MAX, AFTER_CONFLICT = 20, Backoff(0.01, 0.5)
"""All deploys that seal something write the data key, so one wins each round. The others wait a random while."""
"""How often a write is made anew when somebody else wrote in between, before the user is told."""
ModelT = TypeVar("ModelT", bound=BaseModel)
View = TypeVar("View", bound=Callable[[Moment, web.Request], BaseModel | Sequence[BaseModel]])
RAISED_WITHIN_S = 3.0
"""The leader raises it within moments after the last node was upgraded, or a cluster was formed."""
ONE_AT_A_TIME = web.AppKey("one view at a time", asyncio.Lock)
COMMITTED_AS = web.RequestKey("reason of the transaction", str)
T = TypeVar("T")
NUMBER_MAX = 2**63 - 1
FLAGS = {"1": True, "true": True, "0": False, "false": False}
log = structlog.get_logger()


class Contended(SwarmletError):
    def __init__(self) -> None:
        super().__init__(f"others changed the same objects {CONFLICT_ATTEMPTS_MAX} times in between: try again")


class ApiRoutes(web.RouteTableDef):
    def shows(self, path: str, takes_long: bool = False) -> Callable[[View], View]:
        """`GET`, answered from one moment: by a model, or by several as a listing."""

        def add(view: View) -> View:
            @wraps(view)  # with the right that it needs
            async def handle(request: web.Request) -> web.Response:
                if takes_long:
                    moment, said = await aside(request, lambda moment: view(moment, request))
                else:
                    moment = await read(request)
                    said = view(moment, request)
                return answer(said, moment.state.revision)

            self.get(path)(handle)
            return view

        return add


def answer(said: BaseModel | Sequence[BaseModel], revision: int) -> web.Response:
    model = said if isinstance(said, BaseModel) else Listing[Any](revision=revision, items=list(said))
    return web.Response(
        text=model.model_dump_json(), content_type="application/json", headers={REVISION_HEADER: str(revision)}
    )


async def read(request: web.Request) -> Moment:
    """The moment to answer from: this peer's own, or one that is linearizable with the request where asked for."""
    peer = request.app[PEER]
    await ensure_consistency(request.query, peer)
    return peer.moment()


async def ensure_consistency(query: Mapping[str, str], peer: Peer, default: str = "local") -> None:
    """After it, this peer's replica is as fresh as the request demands."""
    consistency = query.get("consistency", default)
    if consistency == "linearizable":
        await peer.consensus.barrier()
    elif consistency == "local":
        await peer.consensus.recall()
    else:
        raise web.HTTPBadRequest(text=f"consistency: '{consistency}' is unknown; write local or linearizable")


async def body(request: web.Request, kind: type[ModelT]) -> ModelT:
    return kind.model_validate_json(await request.read() or b"{}")


def stack_asked_for(request: web.Request, state: ClusterState) -> StackName | None:
    """The only one that is to be listed. Raises `Refused`."""
    text = request.query.get("stack")
    if text is None:
        return None
    check_right(principal_of(request), Right.READ, text)
    return known_stack(state, StackName(text)).value.name


async def commit(
    request: web.Request,
    make: Callable[[ClusterState], Transaction | Awaitable[Transaction]],
    parsed: "ParsedStack | None" = None,
) -> tuple[int, Transaction]:
    """Commit what `make` says of the present state, anew when another writer came in between. Raises `Refused`.

    Of a dry run the answer says what would come of it. It is raised, since nothing that follows a write is to be done.
    `parsed`: what is deployed.
    """
    peer = request.app[PEER]
    await level_settled(peer)
    is_latest = False
    for attempt in range(1, CONFLICT_ATTEMPTS_MAX + 1):
        transaction = await _made(peer, make)
        if is_dry_run(request):
            from swarmlet.api.resources.plan import foretold

            raise web.HTTPOk(text=await foretold(request, transaction, parsed), content_type="application/json")
        if transaction.operations:
            request[COMMITTED_AS] = transaction.reason
            result = await peer.consensus.submit(transaction)
            if result.succeeded:
                return result.revision, transaction
            await asyncio.sleep(random.uniform(0, AFTER_CONFLICT.delay_s(attempt)))  # nosec B311 # no secret
        elif is_latest:
            return peer.consensus.store.revision, transaction
        # This replica was behind what the transaction met, or may be where all is so already: catch up.
        await peer.consensus.barrier()
        is_latest = True
    raise Contended


def would(request: web.Request, summary: str, *, changes: bool = True, warnings: Iterable[str] = ()) -> web.Response:
    """The answer to the dry run of a change that places no task."""
    revision = request.app[PEER].consensus.store.revision
    view = PlanView(
        stack="",
        revision=revision,
        changes=changes,
        summary=summary,
        settled=True,
        services=[],
        tasks=[],
        elsewhere=[],
        images=[],
        warnings=list(warnings),
    )
    return answer(view, revision)


def is_dry_run(request: web.Request) -> bool:
    resource = request.match_info.route.resource
    return resource is not None and resource.canonical.startswith((DRY_RUNS, PLAN))


async def write(request: web.Request, make: Callable[[ClusterState], Transaction]) -> web.Response:
    """`commit`, answered by the revision that it made."""
    revision, _ = await commit(request, make)
    return answer(WriteReply(revision=revision), revision)


async def _made(peer: Peer, make: Callable[[ClusterState], Transaction | Awaitable[Transaction]]) -> Transaction:
    """What is refused is judged again by all that was acknowledged before: this replica may be behind."""

    async def by_this_replica() -> Transaction:
        made = make(peer.consensus.replica.state)
        return made if isinstance(made, Transaction) else await made

    try:
        return await by_this_replica()
    except Refused:
        # Without a leader it stands by what is known here: nothing was done, and that is certain.
        with suppress(NoLeader, RemoteError):
            await peer.consensus.barrier()
        return await by_this_replica()


def with_dry_runs(routes: Iterable[web.AbstractRouteDef]) -> Iterator[web.AbstractRouteDef]:
    """And the dry runs of those that have one."""
    for each in routes:
        yield each
        if isinstance(each, web.RouteDef) and each.method != "GET":
            if not (COMMITTED.match(each.path) or CHECKED_BY_HANDLER.match(each.path)):
                continue
            if (needed := requirement_of(each.handler)) is not None and needed.right is Right.EXEC:
                continue  # a session commits nothing
            yield web.RouteDef(each.method, DRY_RUNS + each.path.removeprefix(ROOT), each.handler, each.kwargs)


async def level_settled(peer: Peer) -> None:
    """Waits until the feature level is what it will be in a moment, so that no write has less than it could have. Not
    where nodes are known that hold it down."""
    consensus, deadline = peer.consensus, time.monotonic() + RAISED_WITHIN_S
    with listening(consensus.replica.changed, peer.membership.changed) as changed:
        while (state := consensus.replica.state).level < LEVEL:
            changed.clear()
            if behind(state, peer.membership.observed()) or time.monotonic() >= deadline:
                return
            await wait_at_most(changed, deadline - time.monotonic())


async def aside(request: web.Request, view: Callable[[Moment], T]) -> tuple[Moment, T]:
    """The moment that was read, and what `view` made of it."""
    turn = request.app[ONE_AT_A_TIME]
    await turn.acquire()
    try:
        moment = await read(request)
        moment = replace(moment, state=moment.state.copy())  # the replica goes on changing meanwhile
        working = asyncio.get_running_loop().run_in_executor(None, view, moment)
    except BaseException:
        turn.release()
        raise
    # A thread can't be ended: the next view waits for it also where this client has gone.
    working.add_done_callback(lambda _: turn.release())
    return moment, await asyncio.shield(working)


def flag(query: Mapping[str, str], name: str) -> bool:
    """False where it is not given."""
    text = query.get(name, "0")
    if text not in FLAGS:
        raise web.HTTPBadRequest(text=f"{name} is {text!r}; write 1 or true, 0 or false")
    return FLAGS[text]


def whole_number(text: str, what: str) -> int:
    if text.isascii() and text.isdigit() and len(text) <= len(str(NUMBER_MAX)) and int(text) <= NUMBER_MAX:
        return int(text)
    raise web.HTTPBadRequest(text=f"{what} is {text!r}; write a whole number from 0 to {NUMBER_MAX}")


def seconds(text: str, what: str) -> float:
    """A wall time, as others print it: a number that is not negative, with a fraction or without."""
    if re.fullmatch(r"[0-9]{1,12}(\.[0-9]{1,12})?", text, re.ASCII):
        return float(text)
    raise web.HTTPBadRequest(text=f"{what} is {text!r}; write seconds since 1970, as in 1767225600.5")


@asynccontextmanager
async def streamed(request: web.Request, headers: Mapping[str, str]) -> AsyncIterator[web.StreamResponse]:
    """A response that has begun. What is raised within ends it, and is logged."""
    response = web.StreamResponse(headers=headers)
    await response.prepare(request)
    try:
        yield response
    except ConnectionError:
        raise  # the client is gone: nobody is left to be told
    except Exception as error:
        expected = isinstance(error, SwarmletError)
        log.warning("answer_broke_off", path=request.path, error=str(error), exc_info=not expected)
        if request.transport is not None:
            request.transport.abort()
