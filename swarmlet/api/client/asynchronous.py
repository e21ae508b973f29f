"""The asyncio API client, built on aiohttp. Each request uses its own connection, which cancellation closes."""

import asyncio
import http.client
import socket
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from swarmlet.api.client.blocking import ApiClient
from swarmlet.api.client.calls import TIMEOUT_S, ApiCall, ApiRequest, StreamDecoder, StreamingApiCall, T
from swarmlet.api.client.failover import (
    ApiAddress,
    BaseApiClient,
    FailoverAttempts,
    enable_tcp_keepalive,
    interrupted_response_error,
)
from swarmlet.api.client.resources import ApiResources
from swarmlet.api.client.sessions.asynchronous import AsyncSessionsApi

NOT_CONNECTED = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)


class AsyncApiClient(BaseApiClient, ApiResources["AsyncApiClient"]):
    """The asyncio API client, with the same methods as `ApiClient`: `await client.services.list()`."""

    async def send(self, wanted: ApiCall[T]) -> T:
        """Send a request and return its parsed response."""
        async with self._open(wanted.request) as (address, response):
            return wanted.read(await response.read(), address)

    async def stream(self, wanted: StreamingApiCall[T]) -> AsyncGenerator[T, None]:
        """Send a request and yield the items of its streamed response."""
        async with self._open(wanted.request) as (address, response):
            decoder = StreamDecoder(wanted, address, response.content_type)
            async for part in response.content.iter_any():
                for item in decoder.feed(part):
                    yield item
            for item in decoder.end():
                yield item

    @property
    def sessions(self) -> AsyncSessionsApi:
        """Interactive sessions with tasks: exec, attach, debug, copy and port forwarding."""
        blocking = ApiClient.__new__(ApiClient)
        vars(blocking).update(vars(self))  # share the addresses and credential
        return AsyncSessionsApi(blocking)

    @asynccontextmanager
    async def _open(self, request: ApiRequest) -> AsyncIterator[tuple[str, aiohttp.ClientResponse]]:
        """Try each address in order; yield the one that responds and its response.

        Raises `ApiError`, `NoPeer`, `BrokenOff` or `OutcomeUnknown`.
        """
        request, attempts = (
            await asyncio.to_thread(self._prepare_request, request),
            FailoverAttempts(request, self._ruled_out, self._failed_at),
        )
        for address in attempts.order(self.addresses):
            session = None
            async with AsyncExitStack() as opened:
                try:
                    session = await opened.enter_async_context(await self._session(address, request))
                    url = self._url(address, request)
                    pending = session.request(request.method, url, data=request.content, allow_redirects=False)
                    # aiohttp's timeouts do not cover a server that never reads the body.
                    async with asyncio.timeout(request.silence_s and request.silence_s + TIMEOUT_S):
                        response = await opened.enter_async_context(pending)
                except NOT_CONNECTED as error:
                    attempts.record_no_response(address, error.__cause__ or error, was_connected=False)
                    continue
                except (OSError, aiohttp.ClientError, http.client.HTTPException) as error:
                    attempts.record_no_response(address, error, was_connected=session is not None)
                    continue
                try:
                    if response.status < HTTPStatus.MULTIPLE_CHOICES:
                        yield address.text, response
                        return
                    attempts.record_error_response(
                        address.text, response.status, response.reason or "", await response.read()
                    )
                except (OSError, aiohttp.ClientError, aiohttp.http.HttpProcessingError) as error:
                    raise interrupted_response_error(request, address.text, error) from error
        raise attempts.final_error()

    async def _session(self, address: ApiAddress, request: ApiRequest) -> aiohttp.ClientSession:
        connector: aiohttp.BaseConnector
        if address.socket_path is not None:
            connector = aiohttp.UnixConnector(address.socket_path)
        elif address.ssh is not None:
            connector = _ConnectedSocketConnector(await asyncio.to_thread(address.ssh.connect))
        elif self._uses_tls(address):
            context = await asyncio.to_thread(self._tls.context, address.host, address.port, TIMEOUT_S)
            connector = aiohttp.TCPConnector(ssl=context, socket_factory=_create_keepalive_socket)
        else:
            connector = aiohttp.TCPConnector(socket_factory=_create_keepalive_socket)
        timeout = aiohttp.ClientTimeout(connect=TIMEOUT_S, sock_read=request.silence_s)
        return aiohttp.ClientSession(
            connector=connector, timeout=timeout, headers=request.headers, middlewares=[_send_without_retry]
        )

    def _url(self, address: ApiAddress, request: ApiRequest) -> URL:
        origin = URL.build(scheme="https" if self._uses_tls(address) else "http", host=address.host, port=address.port)
        return URL(f"{origin}{request.target}", encoded=True)


class _ConnectedSocketConnector(aiohttp.BaseConnector):
    """A connector for one request over a socket that is already connected."""

    def __init__(self, connected: socket.socket) -> None:
        super().__init__()
        self._connected = connected

    async def _create_connection(self, *_args: Any, **_kwargs: Any) -> ResponseHandler:
        _, protocol = await self._loop.create_unix_connection(self._factory, sock=self._connected)
        return protocol


def _create_keepalive_socket(address_info: aiohttp.AddrInfoType) -> socket.socket:
    sock = socket.socket(*address_info[:3])
    enable_tcp_keepalive(sock)
    return sock


async def _send_without_retry(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Disable aiohttp's automatic retry of PUT and DELETE: only `FailoverAttempts` may decide to retry."""
    try:
        return await send(request)
    except NOT_CONNECTED:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(str(error)) from error
