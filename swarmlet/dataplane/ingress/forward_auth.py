"""Forward authentication as in Traefik: a service approves each request before it is forwarded.

- Only a complete response with a 2xx status approves. Any other response goes to the client, and so does a failure.
- The service must approve each reading of an ambiguous path, because the backend may use either.
- It sees the host that selected the route, even if a trusted proxy names another: many pass on the client's claim.
- For a copy of a stack, it must also approve the request under the original's host, by which its rules decide.
- The request to the service is an ordinary exchange, with the same load balancing, pooling and retries.
"""

import asyncio
from collections.abc import Iterable
from itertools import product

from swarmlet.dataplane.ingress.exchange import DiscardingDownstream, Dispatcher, HttpExchange
from swarmlet.dataplane.ingress.forwarding import ForwardingInfo
from swarmlet.dataplane.ingress.heads import Fields, RequestHead, ResponseHead, normalize_header_name
from swarmlet.dataplane.ingress.replies import (
    NO_RESPONSE,
    RESPONSE_TIMED_OUT,
    IngressGeneratedResponse,
    RelayedResponse,
)
from swarmlet.dataplane.ingress.rules import AuthService
from swarmlet.dataplane.ingress.targets import decode_unreserved, list_partial_readings, list_path_readings

TIMEOUT_S = 30.0
BODY_BYTES_MAX = 1 << 20
ORIGINAL_REQUEST_HEADERS = frozenset(
    {b"forwarded", b"x-forwarded-host", b"x-forwarded-method", b"x-forwarded-uri"}
    | {b"x-original-method", b"x-original-uri", b"x-original-url"}
)
"""Headers from which auth services learn what to authorize, so the client's values must not reach them."""


class ForwardAuthClient:
    """The client of one auth service."""

    def __init__(self, auth: AuthService, dispatcher: Dispatcher, original_hosts: Iterable[str] = ()) -> None:
        """Create a client. `dispatcher` leads to the auth service.

        In a copy of a stack, `original_hosts` are the original's host names, for which requests need approval too.
        """
        self._original_hosts = [host.encode() for host in original_hosts]
        self._service = auth.service
        self._dispatcher = dispatcher
        _stack, _, service_name = auth.service.partition(".")
        self._authority = f"{service_name}:{auth.port}".encode()
        path, question_mark, query = auth.target.encode().partition(b"?")
        self._path = path
        self._query = question_mark + query
        self._sent_names = {name.lower().encode() for name in auth.request_headers}
        self._copied_names = {name.lower().encode() for name in auth.response_headers}

    async def authorize(self, exchange: HttpExchange, forwarded: ForwardingInfo) -> Fields:
        """Request approval, and return the headers to copy from it. Raises `IngressGeneratedResponse`."""
        # The auth service must approve every host and every interpretation of the path that the backend might use. The
        # headers are copied from the approval of the request as it was sent, without needless escapes.
        hosts = [exchange.request.host, *self._original_hosts]
        path = exchange.request.path
        readings = dict.fromkeys(list_path_readings(decode_unreserved(path)) + list_partial_readings(path))
        first_variant, *other_variants = product(hosts, readings)
        auth_fields = await self._request_approval(exchange, forwarded, *first_variant)
        for variant in other_variants:
            if not exchange.is_finished:
                await self._request_approval(exchange, forwarded, *variant)
        return auth_fields

    async def _request_approval(
        self, exchange: HttpExchange, forwarded: ForwardingInfo, host: bytes, path: bytes
    ) -> Fields:
        """Ask the auth service about one host and path, and return the headers to copy from its approval.

        Raises `IngressGeneratedResponse` if the service refuses or fails.
        """
        request = self._build_request(exchange.request, forwarded, host, path)
        response = _BufferedResponse()
        subrequest = exchange.start_subrequest(self._dispatcher, request, response)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await response.has_ended.wait()
        except TimeoutError:
            reason = RESPONSE_TIMED_OUT.format(service=self._service, limit=f"{TIMEOUT_S:g}")
            raise IngressGeneratedResponse(504, reason) from None
        finally:
            subrequest.client_lost(None)  # aborts the subrequest unless it has finished

        if len(response.body) > BODY_BYTES_MAX:
            raise IngressGeneratedResponse(502, f"the response of {self._service} exceeds {BODY_BYTES_MAX} bytes")
        if response.head is None:
            raise IngressGeneratedResponse(502, NO_RESPONSE.format(service=self._service))
        if not 200 <= response.head.status < 300:
            raise RelayedResponse(response.head, bytes(response.body))
        return [field for field in response.head.fields if field[0].lower() in self._copied_names]

    def _build_request(self, original: RequestHead, forwarded: ForwardingInfo, host: bytes, path: bytes) -> RequestHead:
        """Build the GET request to the auth service, which describes the original request in its headers."""
        # Without a list of header names, the auth service gets all of the client's headers.
        client_fields = [
            field for field in original.fields if not self._sent_names or field[0].lower() in self._sent_names
        ]
        fields = []
        for field in (*client_fields, *forwarded.fields):
            if normalize_header_name(field[0]) not in ORIGINAL_REQUEST_HEADERS:
                fields.append(field)

        # The port with its colon, or empty. The host may have been sent with a trailing dot.
        port = original.authority[len(original.host) :].lstrip(b".")
        fields += (
            (b"X-Forwarded-Method", original.method),
            (b"X-Forwarded-Host", host + port),
            (b"X-Forwarded-Uri", path + original.query),
        )
        return RequestHead(b"GET", original.host, self._authority, self._path, self._query, fields, {})


class _BufferedResponse(DiscardingDownstream):
    """The client side of a subrequest (`exchange.Downstream`), which keeps the response in memory."""

    def __init__(self) -> None:
        self.head: ResponseHead | None = None
        self.body = bytearray()
        self.has_ended = asyncio.Event()

    def respond(self, head: ResponseHead) -> None:
        self.head = head  # the final response replaces interim ones

    def write(self, data: bytes) -> None:
        self.body += data
        if len(self.body) > BODY_BYTES_MAX:
            self.reset()

    def end(self, trailers: Fields) -> None:
        self.has_ended.set()

    def reset(self) -> None:
        self.head = None
        self.has_ended.set()
