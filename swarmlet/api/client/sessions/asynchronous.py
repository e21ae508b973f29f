"""`client.sessions` for asyncio: the blocking methods, in threads. A cancelled call ends its session.

Copying needs threads for the disk anyhow. None is of the loop's own pool, which a few long sessions would use up.
"""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Self

from swarmlet.api.client.calls import P, T
from swarmlet.api.client.sessions.blocking import SessionsApi

if TYPE_CHECKING:
    from swarmlet.api.client.blocking import ApiClient
from swarmlet.api.client.sessions.connection import OpenSession
from swarmlet.node.exec.frames import SessionFrame


class AsyncOpenSession:
    """See `OpenSession`. One task may read it while another writes."""

    def __init__(self, session: OpenSession) -> None:
        self._session, self.task = session, session.task

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    @property
    def exit_code(self) -> int | None:
        return self._session.exit_code

    async def write(self, data: bytes) -> bool:
        return await _in_thread(partial(self._session.write, data), self.close)

    async def write_eof(self) -> None:
        await _in_thread(self._session.write_eof, self.close)

    async def resize(self, rows: int, columns: int) -> None:
        await _in_thread(partial(self._session.resize, rows, columns), self.close)

    async def read(self) -> SessionFrame | None:
        return await _in_thread(self._session.read, self.close)

    def close(self) -> None:
        self._session.close()


class AsyncSessionsApi:
    def __init__(self, client: "ApiClient") -> None:
        self._client = client
        self.run = self._awaitable(SessionsApi.run)
        self.download = self._awaitable(SessionsApi.download)
        self.upload = self._awaitable(SessionsApi.upload)
        self.execute = self._opening(SessionsApi.execute)
        self.attach = self._opening(SessionsApi.attach)
        self.debug = self._opening(SessionsApi.debug)
        self.connect = self._opening(SessionsApi.connect)
        self.forward = SessionsApi(client).forward
        """It waits for nothing, so it is not awaited."""

    def _awaitable(self, method: Callable[Concatenate[SessionsApi, P], T]) -> Callable[P, Coroutine[Any, Any, T]]:
        async def call(*args: P.args, **kwargs: P.kwargs) -> T:
            own = SessionsApi(self._client)
            return await _in_thread(lambda: method(own, *args, **kwargs), own.abort)

        return call

    def _opening(
        self, method: Callable[Concatenate[SessionsApi, P], OpenSession]
    ) -> Callable[P, Coroutine[Any, Any, AsyncOpenSession]]:
        async def call(*args: P.args, **kwargs: P.kwargs) -> AsyncOpenSession:
            return AsyncOpenSession(await self._awaitable(method)(*args, **kwargs))

        return call


async def _in_thread(work: Callable[[], T], abort: Callable[[], None]) -> T:
    thread = ThreadPoolExecutor(1, "session")
    try:
        return await asyncio.get_running_loop().run_in_executor(thread, work)
    except asyncio.CancelledError:
        abort()
        raise
    finally:
        thread.shutdown(wait=False)
