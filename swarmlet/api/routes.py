"""Binds handlers to endpoints, and runs them: parses the request, filters the reply and encodes it.

    @routes.handle(SCALE_SERVICE)
    async def scale_service(call: Call[ScaleRequest]) -> WriteReply: ...

The type checker compares a handler's annotations with its endpoint. Authorization happens earlier, in `access`.
"""

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, get_args, get_origin

from aiohttp import web
from msgspec import Struct
from pydantic import BaseModel

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import ByVoter, requires
from swarmlet.api.call import Call, DryRunEnded, EndpointMisuse
from swarmlet.api.endpoint import BodyT, DryRun, Endpoint, QueryT, ReplyT
from swarmlet.api.responses import json_response
from swarmlet.api.schema import Listing, LossReport
from swarmlet.api.session_upgrade import check_upgrade

Handler = Callable[[Call[BodyT, QueryT]], Awaitable[ReplyT | web.StreamResponse]]
"""Returns the endpoint's reply, or a response in one of the other media types that it produces."""
Setup = Callable[[web.Application], None]
View = Callable[[ClusterSnapshot, Call[BodyT, QueryT]], ReplyT | Awaitable[ReplyT | web.StreamResponse]]


class Route(Struct, frozen=True):
    """An endpoint with its handler."""

    endpoint: Endpoint[Any, Any, Any]
    handler: Handler[Any, Any, Any]
    source: Callable[..., object]
    """The function as it was written, whose name and docstring describe the endpoint."""
    by_voter: ByVoter
    """Whether a worker node forwards even a read of this endpoint to a voter."""
    is_view: bool = False
    """Whether the handler only reads one snapshot of the cluster, as registered with `Routes.view`."""


class Routes:
    """The routes of one module."""

    def __init__(self) -> None:
        self.items: list[Route] = []
        self.setups: list[Setup] = []

    def setup(self, function: Setup) -> Setup:
        """Register a function that adds state, middleware or routes outside the public API to each new application."""
        self.setups.append(function)
        return function

    def handle(
        self, endpoint: Endpoint[BodyT, QueryT, ReplyT], *, by_voter: ByVoter = False
    ) -> Callable[[Handler[BodyT, QueryT, ReplyT]], Handler[BodyT, QueryT, ReplyT]]:
        """Return a decorator that makes a function the endpoint's handler."""

        def add(handler: Handler[BodyT, QueryT, ReplyT]) -> Handler[BodyT, QueryT, ReplyT]:
            self.items.append(Route(endpoint, handler, handler, by_voter))
            return handler

        return add

    def view(
        self, endpoint: Endpoint[BodyT, QueryT, ReplyT], *, by_voter: ByVoter = False, in_thread: bool = False
    ) -> Callable[[View[BodyT, QueryT, ReplyT]], View[BodyT, QueryT, ReplyT]]:
        """Return a decorator for a read-only handler, which receives one snapshot of the cluster.

        The request's `consistency` parameter decides how fresh the snapshot is. A handler whose work grows with the
        cluster must not block the event loop: it sets `in_thread`, or uses `ClusterSnapshot.build_views`.
        """

        def add(view: View[BodyT, QueryT, ReplyT]) -> View[BodyT, QueryT, ReplyT]:
            async def handle(call: Call[BodyT, QueryT]) -> Any:
                if in_thread:
                    _, reply = await call.compute_in_thread(lambda snapshot: view(snapshot, call))
                    return reply
                result = view(await call.read_snapshot(), call)
                return await result if isinstance(result, Awaitable) else result

            self.items.append(Route(endpoint, handle, view, by_voter, is_view=True))
            return view

        return add

    def definitions(self) -> Iterator[web.RouteDef]:
        """Yield the aiohttp routes, including the dry run of every endpoint that has one."""
        for route in self.items:
            endpoint = route.endpoint
            handler = requires(endpoint.access, by_voter=route.by_voter)(partial(_serve, route))
            yield web.route(endpoint.method, endpoint.path, handler)
            if endpoint.dry_run:
                yield web.route(endpoint.method, endpoint.dry_run_path, handler)


def get_reply_model(endpoint: Endpoint[Any, Any, Any]) -> type[BaseModel] | None:
    """Return the model of an endpoint's JSON response, or None if it has none."""
    if get_origin(endpoint.reply) is list:
        item_model = get_args(endpoint.reply)[0]
        listing: Any = Listing.__class_getitem__(item_model)  # `Listing[item_model]`, which mypy rejects
        return listing  # type: ignore[no-any-return]
    return endpoint.reply if issubclass(endpoint.reply, BaseModel) else None


async def _serve(route: Route, request: web.Request) -> web.StreamResponse:
    """Parse an authorized request, call its route's handler, and turn the result into a response."""
    endpoint = route.endpoint
    if endpoint.is_session:
        check_upgrade(request)
    # Anonymous endpoints take no body, so an unauthenticated one is never buffered.
    content = await request.read() if endpoint.body or endpoint.consumes else b""
    call: Call[Any, Any] = Call(endpoint, request, content)
    is_read_by_handler = request.content_type in endpoint.consumes
    if not is_read_by_handler:
        _ = call.body  # parses the JSON, so that an invalid body fails before the handler has done anything

    try:
        reply = await route.handler(call)
    except DryRunEnded as ended:  # a dry run leaves its handler this way, at the point where it would commit
        ended.plan.lost = call.get_declared_losses()
        return json_response(ended.plan, ended.plan.revision)
    if call.is_dry_run and endpoint.dry_run is DryRun.PLAN:
        raise EndpointMisuse(f"the dry run of {endpoint.route} ended without a plan")

    if isinstance(reply, web.StreamResponse):
        if not endpoint.is_session and reply.content_type not in endpoint.produces:
            raise EndpointMisuse(f"{endpoint.route} does not declare the media type {reply.content_type}")
        return reply
    return _encode(call, reply)


def _encode(call: Call, reply: Any) -> web.Response:
    """Encode a handler's reply as JSON. A list is filtered by the caller's permissions and wrapped in a `Listing`."""
    endpoint = call.endpoint
    # Public endpoints report revision 0, since the real one would show anonymous callers how active the cluster is.
    revision = call.revision if endpoint.access.permissions else 0
    if isinstance(reply, list):
        if (owner_of := endpoint.owner_of) is not None:
            reply = [item for item in reply if call.principal.can_read(owner_of(item))]
        listing = get_reply_model(endpoint)
        assert listing is not None, "the type checker has compared the reply with the endpoint"
        reply = listing(revision=revision, items=reply)
    if endpoint.destroys:
        if not isinstance(reply, LossReport):
            raise EndpointMisuse(f"the reply of {endpoint.route} has no place for its losses")
        reply.lost = call.get_declared_losses()
    return json_response(reply, revision)
