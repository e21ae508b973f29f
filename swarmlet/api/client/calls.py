"""A request to the API and the reading of its answer, as a value without I/O.

A resource's method returns such a value. `@call` and `@stream` hand it to the client that the resource belongs to. So
one definition is both a blocking method and a coroutine, and a type checker knows which of the two it is.
"""

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping, Sequence
from functools import partial, update_wrapper
from typing import TYPE_CHECKING, Any, Concatenate, Generic, NamedTuple, ParamSpec, TypeVar, overload
from urllib.parse import quote, urlencode

from pydantic import BaseModel, ValidationError

from swarmlet.api.client.errors import NotAPeer
from swarmlet.api.schema import DRY_RUNS, ROOT, Listing
from swarmlet.errors import Failed

if TYPE_CHECKING:
    from swarmlet.api.client.asynchronous import AsyncApiClient
    from swarmlet.api.client.blocking import ApiClient
    from swarmlet.api.schema.stacks import PlanView

TIMEOUT_S = 15.0
"""Longer than a peer takes to say that there is no leader."""
LINE_BYTES_MAX = 16 * 1024 * 1024
JSON_HEADERS = {"Content-Type": "application/json"}
JSON_LINES = "application/x-ndjson"

T = TypeVar("T")
PlanT = TypeVar("PlanT")
P = ParamSpec("P")
ModelT = TypeVar("ModelT", bound=BaseModel)
ModeT = TypeVar("ModeT")
"""`ApiClient` or `AsyncApiClient`."""
QueryValue = str | int | None
"""None and False leave a name out."""


class ApiRequest(NamedTuple):
    method: str
    path: str
    query: Mapping[str, QueryValue] = {}
    content: bytes | None = None
    headers: Mapping[str, str] = {}
    shown_by: str | None = None
    """Set if it must not be done twice: the command that shows its outcome."""
    silence_s: float | None = TIMEOUT_S
    """How long the peer may send nothing. None waits as long as its host is there."""

    @property
    def target(self) -> str:
        given = {name: value for name, value in self.query.items() if value is not None and value is not False}
        wanted = {name: 1 if value is True else value for name, value in given.items()}
        return f"{self.path}?{urlencode(wanted, errors='surrogateescape')}" if wanted else self.path

    def as_dry_run(self) -> "ApiRequest":
        """It has a path of its own, so an agent that has no such dry run refuses it and changes nothing."""
        return self._replace(path=DRY_RUNS + self.path.removeprefix(ROOT), shown_by=None)


class Call(NamedTuple, Generic[T]):
    request: ApiRequest
    read: Callable[[bytes, str], T]
    """Takes the answer's body and the peer's address."""

    def within(self, silence_s: float) -> "Call[T]":
        return Call(self.request._replace(silence_s=silence_s), self.read)

    def planned(self) -> "Call[PlanView]":
        from swarmlet.api.schema.stacks import PlanView

        return Call(self.request.as_dry_run(), partial(parsed, PlanView))


class CallStream(NamedTuple, Generic[T]):
    request: ApiRequest
    read: Callable[[bytes, str], T | None]
    """Takes a line and the peer's address. None skips the line."""
    lines_type: str | None = None
    """The content type. Without one the answer has no lines, and `read` takes the parts as they arrive."""


class StreamDecoder(Generic[T]):
    """Turns the parts of one streamed answer into items. Raises `NotAPeer`."""

    def __init__(self, wanted: CallStream[T], address: str, content_type: str) -> None:
        if wanted.lines_type not in (None, content_type):
            raise NotAPeer(f"it sends {content_type}", address)
        self._wanted, self._address, self._begun = wanted, address, b""

    def feed(self, part: bytes) -> Generator[T, None, None]:
        whole = [part]
        if self._wanted.lines_type is not None:
            *whole, self._begun = (self._begun + part).split(b"\n")
        for each in whole:
            if (item := self._wanted.read(each, self._address)) is not None:
                yield item
        if len(self._begun) > LINE_BYTES_MAX:
            raise NotAPeer(f"a line has more than {LINE_BYTES_MAX} bytes", self._address)

    def end(self) -> Generator[T, None, None]:
        if self._begun:
            yield from self.feed(b"\n")


class Calls(Generic[ModeT]):
    """The methods of one resource."""

    def __init__(self, client: Any) -> None:
        self._client = client


class BoundCall(Generic[P, T, PlanT]):
    def __init__(self, send: Callable[[Call[Any]], Any], make: Callable[P, Call[Any]]) -> None:
        self._send: Callable[[Call[Any]], T] = send
        self._plan: Callable[[Call[Any]], PlanT] = send
        self._make = make
        update_wrapper(self, make)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._send(self._make(*args, **kwargs))

    def dry_run(self, *args: P.args, **kwargs: P.kwargs) -> PlanT:
        """Change nothing, and return what would come of the change."""
        return self._plan(self._make(*args, **kwargs).planned())


class call(Generic[P, T]):  # noqa: N801  (a decorator, like `property`)
    def __init__(self, make: Callable[Concatenate[Any, P], Call[T]]) -> None:
        self._make = make

    @overload
    def __get__(self, calls: "Calls[ApiClient]", owner: type) -> "BoundCall[P, T, PlanView]": ...
    @overload
    def __get__(
        self, calls: "Calls[AsyncApiClient]", owner: type
    ) -> "BoundCall[P, Coroutine[Any, Any, T], Coroutine[Any, Any, PlanView]]": ...
    def __get__(self, calls: Any, owner: type) -> Any:
        return self._make if calls is None else BoundCall(calls._client.send, self._make.__get__(calls))


class stream(Generic[P, T]):  # noqa: N801  (a decorator, like `property`)
    def __init__(self, make: Callable[Concatenate[Any, P], CallStream[T]]) -> None:
        self._make = make

    @overload
    def __get__(self, calls: "Calls[ApiClient]", owner: type) -> Callable[P, Generator[T, None, None]]: ...
    @overload
    def __get__(self, calls: "Calls[AsyncApiClient]", owner: type) -> Callable[P, AsyncGenerator[T, None]]: ...
    def __get__(self, calls: Any, owner: type) -> Any:
        if calls is None:
            return self._make
        make = self._make.__get__(calls)
        return update_wrapper(lambda *args, **kwargs: calls._client.stream(make(*args, **kwargs)), make)


def get(path: str, kind: type[ModelT], /, **query: QueryValue) -> Call[ModelT]:
    return Call(ApiRequest("GET", path, query), partial(parsed, kind))


def items(path: str, kind: type[ModelT], /, **query: QueryValue) -> Call[Sequence[ModelT]]:
    listing: Any = Listing
    return Call(ApiRequest("GET", path, query), lambda body, address: parsed(listing[kind], body, address).items)


def change(
    method: str,
    path: str,
    kind: type[ModelT],
    body: BaseModel | None = None,
    /,
    *,
    shown_by: str | None = None,
    **query: QueryValue,
) -> Call[ModelT]:
    """`kind` is the answer's type. With `shown_by` the call is never repeated, and may raise `OutcomeUnknown`."""
    try:
        content = None if body is None else body.model_dump_json().encode()
    except ValueError as error:
        raise Failed("NotText", "what is to be sent is no text: write names and values in UTF-8") from error
    request = ApiRequest(method, path, query, content, JSON_HEADERS if content else {}, shown_by)
    return Call(request, partial(parsed, kind))


def json_lines(path: str, kind: type[ModelT], /, silence_s: float | None, **query: QueryValue) -> CallStream[ModelT]:
    """Empty lines only keep the connection alive."""
    request = ApiRequest("GET", path, query, silence_s=silence_s)
    return CallStream(request, lambda line, address: parsed(kind, line, address) if line else None, JSON_LINES)


def wall_time(at: float | None) -> str | None:
    """As a query takes it."""
    return None if at is None else f"{max(at, 0):.9f}"


def path_to(*parts: str) -> str:
    """Of the parts of a path under /v1, as they are: whatever is in a name, it stays one part."""
    return ROOT + "/".join(quote(part, safe="", errors="surrogateescape") for part in parts)


def parsed(kind: type[ModelT], text: str | bytes, address: str = "") -> ModelT:
    """Raises `NotAPeer`."""
    try:
        return kind.model_validate_json(text)
    except ValidationError as error:
        fault = error.errors()[0]
        place = ".".join(str(part) for part in fault["loc"])
        raise NotAPeer(f"{place}: {fault['msg']}" if place else fault["msg"], address) from error
