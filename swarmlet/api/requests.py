"""What routes have in common: read a request, look at one moment or commit a change, answer.

- A view of the whole cluster is made `aside`, from a copy, one at a time: it may keep a core busy for
  seconds, and meanwhile a peer has heartbeats to answer and bytes to carry.
- Once a `streamed` answer has begun, an error can't be told in it any more: the connection ends without the body's end
  then, so that nobody takes a part for the whole.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial, wraps
from typing import TYPE_CHECKING, NoReturn, TypedDict, TypeVar, Unpack, get_args, get_origin, get_type_hints

import structlog
from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace
from pydantic import BaseModel

from swarmlet.api.contracts import (
    JSON,
    PAYLOAD,
    SESSION,
    Contract,
    Handler,
    Payload,
    check_input,
    check_output,
    enforce,
)
from swarmlet.api.deploy.plan import plan_change
from swarmlet.api.peer import Moment, Peer
from swarmlet.api.queries import Consistency, Query, ReadQuery, StackQuery
from swarmlet.api.rights import Right, check_right, principal_of
from swarmlet.api.schema import DRY_RUNS, REVISION_HEADER, ROOT, Listing, WriteReply
from swarmlet.api.schema.stacks import PlanView
from swarmlet.api.transactions import BuildTransaction, commit_change, preview_change
from swarmlet.cluster.store import check_transaction
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import known_stack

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
CHECKED_BY_HANDLER = re.compile(ROOT + "(tasks/[^/]+/retry$|join-tokens$|ca/)")
"""Those of other changes with a dry run: their handlers stop after the checks, and answer by `would`."""
ModelT = TypeVar("ModelT", bound=BaseModel)
View = TypeVar("View", bound=Callable[[Moment, web.Request], BaseModel | Sequence[BaseModel]])
ONE_AT_A_TIME = web.AppKey("one view at a time", asyncio.Lock)
COMMITTED_AS = web.RequestKey("reason of the transaction", str)
T = TypeVar("T")
QueryT = TypeVar("QueryT", bound=Query)
log = structlog.get_logger()


class Route(Struct, frozen=True):
    method: str
    path: str
    handler: Handler
    contract: Contract
    dry_run_returns: Payload


class RouteOptions(TypedDict, total=False):
    """A route's contract. Each part takes one value or a tuple: see `contracts.Contract`."""

    body: Payload | tuple[Payload, ...]
    query: type[Query] | tuple[type[Query], ...]
    returns: Payload | tuple[Payload, ...]
    """Defaults to `WriteReply`."""
    dry_run_returns: Payload
    """Defaults to `PlanView`."""


class ApiRoutes:
    """The routes of one resource. Each decorator registers a handler with its contract."""

    def __init__(self) -> None:
        self._routes: list[Route] = []

    def get(self, path: str, **options: Unpack[RouteOptions]) -> Callable[[Handler], Handler]:
        return partial(self._add, "GET", path, options)

    def put(self, path: str, **options: Unpack[RouteOptions]) -> Callable[[Handler], Handler]:
        return partial(self._add, "PUT", path, options)

    def post(self, path: str, **options: Unpack[RouteOptions]) -> Callable[[Handler], Handler]:
        return partial(self._add, "POST", path, options)

    def patch(self, path: str, **options: Unpack[RouteOptions]) -> Callable[[Handler], Handler]:
        return partial(self._add, "PATCH", path, options)

    def delete(self, path: str, **options: Unpack[RouteOptions]) -> Callable[[Handler], Handler]:
        return partial(self._add, "DELETE", path, options)

    def shows(self, path: str, *, query: type[Query] | None = None, takes_long: bool = False) -> Callable[[View], View]:
        """Register a `GET` route for a function of one state snapshot.

        The function's return annotation declares the response. A `list[T]` is sent as a `Listing[T]`.
        """

        def add(view: View) -> View:
            returns = get_type_hints(view)["return"]
            if get_origin(returns) is list:
                returns = Listing.__class_getitem__(get_args(returns)[0])

            @wraps(view)  # with the right that it needs
            async def handle(request: web.Request) -> web.Response:
                if takes_long:
                    moment, result = await aside(request, lambda moment: view(moment, request))
                else:
                    moment = await read(request)
                    result = view(moment, request)
                revision = moment.state.revision
                model = result if isinstance(result, BaseModel) else returns(revision=revision, items=result)
                return answer(model, revision)

            self.get(path, query=(ReadQuery, query) if query else ReadQuery, returns=returns)(handle)
            return view

        return add

    def definitions(self) -> Iterator[web.RouteDef]:
        """Yield the aiohttp routes, including the dry run of every route that has one."""
        for route in self._routes:
            yield web.route(route.method, route.path, enforce(route.contract, route.handler))
            if (contract := _dry_run_contract(route)) is not None:
                yield web.route(
                    route.method, DRY_RUNS + route.path.removeprefix(ROOT), enforce(contract, route.handler)
                )

    def _add(self, method: str, path: str, options: RouteOptions, handler: Handler) -> Handler:
        contract = Contract(
            body=_as_tuple(options.get("body", ())),
            query=_as_tuple(options.get("query", ())),
            returns=_as_tuple(options.get("returns", WriteReply)),
        )
        self._routes.append(Route(method, path, handler, contract, options.get("dry_run_returns", PlanView)))
        return handler


def _as_tuple(value: T | tuple[T, ...]) -> tuple[T, ...]:
    return value if isinstance(value, tuple) else (value,)


def _dry_run_contract(route: Route) -> Contract | None:
    """Return the contract of a route's dry run, or None if the route has no dry run."""
    if route.method == "GET" or SESSION in route.contract.returns:
        return None
    contract = replace(route.contract, returns=(route.dry_run_returns,))
    if CHECKED_BY_HANDLER.match(route.path):
        return contract
    if COMMITTED.match(route.path):
        return replace(contract, query=(*contract.query, ReadQuery))  # the simulation reads the state
    return None


def answer(model: BaseModel, revision: int) -> web.Response:
    response = web.Response(text=model.model_dump_json(), content_type=JSON, headers={REVISION_HEADER: str(revision)})
    response[PAYLOAD] = type(model)
    return response


async def read(request: web.Request) -> Moment:
    """The moment to answer from: this peer's own, or one that is linearizable with the request where asked for."""
    peer = request.app[PEER]
    await ensure_consistency(query(request, ReadQuery), peer)
    return peer.moment()


async def ensure_consistency(wanted: ReadQuery, peer: Peer, default: Consistency = "local") -> None:
    """After it, this peer's replica is as fresh as the request demands."""
    if (wanted.consistency or default) == "linearizable":
        await peer.consensus.barrier()
    else:
        await peer.consensus.recall()


async def body(request: web.Request, kind: type[ModelT]) -> ModelT:
    """Parse the JSON body as the model that the route declares."""
    check_input(request, kind)
    return kind.model_validate_json(await request.read() or b"{}")


def query(request: web.Request, kind: type[QueryT]) -> QueryT:
    """Parse the query string as one of the models that the route declares."""
    check_input(request, kind)
    return kind.parse(request.query)


def stack_asked_for(request: web.Request, state: ClusterState) -> StackName | None:
    """The only one that is to be listed. Raises `Refused`."""
    text = query(request, StackQuery).stack
    if text is None:
        return None
    check_right(principal_of(request), Right.READ, text)
    return known_stack(state, StackName(text)).value.name


async def commit(request: web.Request, build: BuildTransaction) -> tuple[int, Transaction]:
    """Commit a change as `commit_change` does. A dry run ends here, with its plan as the response."""
    peer = request.app[PEER]
    if is_dry_run(request):
        await respond_with_plan(request, await preview_change(peer, build))
    return await commit_change(peer, build, partial(note_for_audit, request))


def note_for_audit(request: web.Request, transaction: Transaction) -> None:
    request[COMMITTED_AS] = transaction.reason


async def respond_with_plan(
    request: web.Request, transaction: Transaction, parsed: "ParsedStack | None" = None
) -> NoReturn:
    """Respond with the simulated effects of a transaction. `parsed` is the stack, if the change is a deploy.

    The response is raised, so that the handler skips everything that follows a write.
    """
    check_output(request, PlanView)
    check_transaction(transaction)
    _, plan = await aside(request, lambda moment: plan_change(moment, request.app[PEER].vault, transaction, parsed))
    plan.elsewhere = [task for task in plan.elsewhere if principal_of(request).sees(task.service)]
    raise web.HTTPOk(text=plan.model_dump_json(), content_type=JSON)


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


@asynccontextmanager
async def streamed(request: web.Request, headers: Mapping[str, str]) -> AsyncIterator[web.StreamResponse]:
    """A response that has begun. What is raised within ends it, and is logged."""
    response = web.StreamResponse(headers=headers)
    check_output(request, response.content_type)  # now, because a stream may never end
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
