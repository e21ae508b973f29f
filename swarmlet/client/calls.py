"""Encodes requests to endpoints and decodes their responses, without I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, get_args, get_origin
from urllib.parse import quote, urlencode

from pydantic import BaseModel, ValidationError

from swarmlet.api.endpoint import PATH_PARAMETER, TIMEOUT_S, Endpoint, ReplyT
from swarmlet.api.queries import LossQuery
from swarmlet.api.schema import JSON, Listing
from swarmlet.client.errors import NotAnAgentError
from swarmlet.errors import ActionFailed

LINE_BYTES_MAX = 16 * 1024 * 1024

ModelT = TypeVar("ModelT", bound=BaseModel)
QueryValue = str | float | None
"""A query parameter's value. None and False omit the parameter."""


class ApiRequest(NamedTuple):
    """An HTTP request to the API, independent of the node that receives it."""

    method: str
    path: str
    query: Mapping[str, QueryValue] = {}
    content: bytes | None = None
    headers: Mapping[str, str] = {}
    shown_by: str | None = None
    """The CLI command that shows the outcome. Set only for requests that are unsafe to retry."""
    silence_s: float | None = TIMEOUT_S
    """The read timeout. None waits for as long as the server's host is reachable."""

    @property
    def target(self) -> str:
        """The path with its encoded query string."""
        given = {name: value for name, value in self.query.items() if value is not None and value is not False}
        parameters = {name: _format_query_value(value) for name, value in given.items()}
        return f"{self.path}?{urlencode(parameters, errors='surrogateescape')}" if parameters else self.path


def build_request(
    endpoint: Endpoint[Any, Any, Any],
    path: Sequence[str] = (),
    body: Any = None,
    query: Any = None,
    *,
    dry_run: bool = False,
    consent: LossQuery | None = None,
) -> ApiRequest:
    """Build the request to an endpoint, or to its dry run.

    Args:
        path: The values of the path's parameters, in order.
        body: The endpoint's body model, or bytes of the first media type that it consumes.
        consent: The losses that the caller accepts, if the endpoint destroys.

    Raises:
        ActionFailed: If the endpoint has no dry run, or the body is not valid text.
    """
    if dry_run and not endpoint.dry_run:
        raise ActionFailed("NoDryRun", f"{endpoint.route} has no dry run: nothing was sent")
    parameters = dict(zip(PATH_PARAMETER.findall(endpoint.path), path, strict=True))
    quoted = {name: quote(value, safe="", errors="surrogateescape") for name, value in parameters.items()}
    content, headers = _encode_body(endpoint, body)
    # A request that is unsafe to retry names the command that shows its outcome. A dry run is always safe.
    outcome_command = "" if dry_run else endpoint.shown_by.format_map(parameters)
    query_values: dict[str, QueryValue] = {}
    for group in (query, consent):
        if group is not None:
            query_values |= group.model_dump(by_alias=True, exclude_defaults=True)
    return ApiRequest(
        method=endpoint.method,
        path=(endpoint.dry_run_path if dry_run else endpoint.path).format_map(quoted),
        query=query_values,
        content=content,
        headers=headers,
        shown_by=outcome_command or None,
        silence_s=endpoint.timeout_s,
    )


def parse_reply(endpoint: Endpoint[Any, Any, ReplyT], content: bytes, address: str) -> ReplyT:
    """Parse a response, or one line of a stream, as the endpoint's reply type. Raises `NotAnAgentError`."""
    reply_type: Any = endpoint.reply
    reply: Any
    if get_origin(reply_type) is list:
        # A `list[Model]` is sent as a `Listing[Model]`, which wraps the items.
        item_model = get_args(reply_type)[0]
        listing: Any = Listing.__class_getitem__(item_model)
        reply = parse_response(listing, content, address).items
    elif reply_type is bytes:
        reply = content
    else:
        reply = parse_response(reply_type, content, address)
    return reply  # type: ignore[no-any-return]


def parse_response(kind: type[ModelT], text: str | bytes, address: str = "") -> ModelT:
    """Parse a JSON response into a model. Raises `NotAnAgentError` if it does not match."""
    try:
        return kind.model_validate_json(text)
    except ValidationError as error:
        fault = error.errors()[0]
        place = ".".join(str(part) for part in fault["loc"])
        raise NotAnAgentError(f"{place}: {fault['msg']}" if place else fault["msg"], address) from error


def split_lines(chunks: Iterable[bytes], address: str) -> Iterator[bytes]:
    """Yield the lines of a streamed response, without their ends. Raises `NotAnAgentError` if one is too long."""
    partial_line = b""
    for chunk in chunks:
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        yield from lines
        if len(partial_line) > LINE_BYTES_MAX:
            raise NotAnAgentError(f"a line has more than {LINE_BYTES_MAX} bytes", address)
    if partial_line:
        yield partial_line


def _encode_body(
    endpoint: Endpoint[Any, Any, Any], body: BaseModel | bytes | None
) -> tuple[bytes | None, dict[str, str]]:
    """Return a request body as bytes, with its Content-Type header."""
    if body is None:
        return None, {}
    if isinstance(body, bytes):
        return body, {"Content-Type": endpoint.consumes[0]}
    try:
        # A session request is passed on to the task's node. Defaults are omitted from it, because that node may run an
        # older release that rejects a new field.
        return body.model_dump_json(exclude_defaults=endpoint.is_session).encode(), {"Content-Type": JSON}
    except ValueError as error:
        raise ActionFailed("NotText", "the request is not valid text: names and values must be UTF-8") from error


def _format_query_value(value: str | int | float) -> str:
    if isinstance(value, float):
        return f"{value:.9f}"  # never with an exponent
    return str(int(value) if isinstance(value, bool) else value)
