"""Runs blocking podman-py requests for the event loop, in a bounded number of threads with one client each.

Invariants:
- A request continues when its caller is cancelled, because Podman abandons an operation halfway if the client
  disconnects. Pings are the exception: abandoned ones would pile up while Podman hangs.
- Each lane (reads, writes, starts, pings) has its own slots, which limit its concurrent requests. Otherwise, with a
  hundred containers queued, the first could be inspected or started only after the last had been initialised.
- A task can make Podman hold its container's lock forever, for example by replacing its /etc/passwd with a pipe. So a
  container has one request in flight, and a request gives up its slot after `SLOW_S`. Until Podman responds about
  that container again, its requests take no slot.
- Every request has a deadline. Too many waiting requests are an error, not a growing queue.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from enum import Enum, auto
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from podman import PodmanClient
from podman.errors import APIError

from swarmlet.node.runtime.interface import ContainerRuntimeError, RuntimeUnavailable
from swarmlet.node.runtime.podman.client import LocalPodmanClient, socket_error_of
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, error_from_response, unreachable_error
from swarmlet.node.runtime.podman.responses import UnexpectedResponse

CALLS_WAITING_MAX = 2_000
READERS_MAX = 2
"""Concurrent read requests. There are two, since one may be waiting for a container that Podman has locked."""
REUSE_WITHIN_S = 1.0
"""An idle connection older than this is closed rather than reused.

Podman closes a connection that has been idle for twice its `--time`, and a request sent at that instant would be lost.
"""
SLOW_S = 5.0
"""A request that takes longer than this releases its slot, so that it does not block other requests."""
SLOTLESS_CALLS_MAX = 256
"""The number of slow requests that may run without a slot: one for each address of a node's subnet."""

T = TypeVar("T")


class RequestConcurrencyClass(Enum):
    """A class of requests with its own concurrency limit."""

    READ = auto()
    WRITE = auto()
    START = auto()
    PING = auto()


class _Worker:
    """A thread and its client."""

    def __init__(self, socket_path: str, timeout_s: float) -> None:
        self.thread = ThreadPoolExecutor(1, "podman")
        self._socket_path = socket_path
        self._client = LocalPodmanClient(socket_path, timeout_s)
        self._used_at = time.monotonic()

    def send(self, request: Callable[[PodmanClient], T], timeout_s: float, container: str) -> T:
        """Run a request and translate podman-py's exceptions into the runtime's. Blocks; runs in `self.thread`."""
        if time.monotonic() - self._used_at > REUSE_WITHIN_S:
            self._client.api.close()  # it reconnects on the next request
        self._client.api.timeout = timeout_s
        try:
            return request(self._client)
        except APIError as error:
            if error.response is not None:
                raise error_from_response(error.response.status_code, error.response.content, container) from None
            cause = socket_error_of(error)
            if isinstance(cause, TimeoutError):
                raise TimeoutError from None
            raise unreachable_error(self._socket_path, cause) from None
        except ContainerRuntimeError:
            raise
        except Exception as error:  # podman-py raises a bare `Exception` for JSON of an unexpected form
            raise UnexpectedResponse("answer", str(error)) from error
        finally:
            self._used_at = time.monotonic()

    def shut_down(self) -> None:
        """Close the client and end the thread once its current request has finished. Does not block."""
        self.thread.submit(self._client.api.close)
        self.thread.shutdown(wait=False)


class PodmanClientPool:
    """Threads that run blocking podman-py requests, with a concurrency limit per lane."""

    def __init__(self, socket_path: str, writers: int) -> None:
        limits = {
            RequestConcurrencyClass.READ: READERS_MAX,
            RequestConcurrencyClass.WRITE: writers,
            RequestConcurrencyClass.START: writers,
            RequestConcurrencyClass.PING: 1,
        }
        self._socket_path = socket_path
        self._slots_by_lane = {lane: asyncio.Semaphore(limit) for lane, limit in limits.items()}
        self._idle_workers: list[_Worker] = []
        # Starts are short and follow writes, so they do not justify idle threads of their own.
        self._idle_workers_max = sum(limits.values()) - limits[RequestConcurrencyClass.START]
        self._container_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._slotless_call_count = 0
        self._unresponsive_since: dict[str, float] = {}
        """For each container about which Podman is slow to respond, when the first unanswered request was sent."""
        self._calls: set[asyncio.Task[Any]] = set()
        self.is_closed = False

    async def run(
        self,
        lane: RequestConcurrencyClass,
        action: str,
        request: Callable[[PodmanClient], T],
        timeout_s: float,
        container: str = "",
    ) -> T:
        """Run `request` in a thread and return its result.

        Args:
            lane: The concurrency class of the request.
            action: What the request does, for error messages: "start a pod".
            request: The blocking call.
            timeout_s: Counted from when the request gets a slot in its lane.
            container: The container that the request names, if any.

        Raises:
            NoSuchContainer: If `container` does not exist.
            EngineRefused: For any other error status.
            UnexpectedResponse: If the response has an unknown form.
            RuntimeUnavailable: If there is no response.
        """
        if len(self._calls) >= CALLS_WAITING_MAX:
            raise RuntimeUnavailable(RUNTIME_NAME, f"{CALLS_WAITING_MAX} requests are already queued")
        call = asyncio.create_task(self._run(lane, action, request, timeout_s, container))
        self._calls.add(call)
        call.add_done_callback(self._forget_call)
        # The shield lets a request finish if its caller is cancelled, because Podman would abandon it halfway.
        # Pings are not shielded, or they would pile up while Podman hangs.
        return await (call if lane is RequestConcurrencyClass.PING else asyncio.shield(call))

    async def close(self) -> None:
        """Fail the queued requests, and wait for the running ones until their deadlines."""
        self.is_closed = True
        if self._calls:
            await asyncio.wait(self._calls)
        while self._idle_workers:
            self._idle_workers.pop().shut_down()

    def unresponsive_s(self, container: str) -> float:
        """Return for how long Podman has not responded about a container, or 0 if that is less than `SLOW_S`."""
        return time.monotonic() - self._unresponsive_since[container] if container in self._unresponsive_since else 0.0

    async def _run(
        self,
        lane: RequestConcurrencyClass,
        action: str,
        request: Callable[[PodmanClient], T],
        timeout_s: float,
        container: str,
    ) -> T:
        """Wait for the container's lock and for a slot in the lane, then send the request."""
        try:
            async with AsyncExitStack() as container_lock, AsyncExitStack() as slot:
                # Only one request about a container is in flight at a time.
                if container:
                    async with asyncio.timeout(timeout_s):
                        await container_lock.enter_async_context(
                            self._container_locks.setdefault(container, asyncio.Lock())
                        )
                # A request about a container on which Podman hangs must not occupy a slot of its lane. It takes a place
                # among the slotless requests instead, if one is free. Closing `slot` releases either.
                runs_without_slot = container in self._unresponsive_since and self._count_as_slotless(slot)
                if not runs_without_slot:
                    await slot.enter_async_context(self._slots_by_lane[lane])
                if self.is_closed:
                    raise RuntimeUnavailable(RUNTIME_NAME, "this agent is stopping")
                return await self._send(request, timeout_s, container, slot)
        except TimeoutError:
            raise RuntimeUnavailable(RUNTIME_NAME, f"no response within {timeout_s:g} s to {action}") from None

    async def _send(
        self, request: Callable[[PodmanClient], T], timeout_s: float, container: str, slot: AsyncExitStack
    ) -> T:
        """Run a request in a worker thread until its deadline, and release its `slot` early if it is slow."""
        worker = self._idle_workers.pop() if self._idle_workers else _Worker(self._socket_path, timeout_s)
        sent_at = time.monotonic()
        response = asyncio.get_running_loop().run_in_executor(worker.thread, worker.send, request, timeout_s, container)
        try:
            # The socket's own timeout restarts with each read, so it cannot serve as the overall deadline.
            async with asyncio.timeout(timeout_s):
                finished, _ = await asyncio.wait([response], timeout=SLOW_S)
                # Podman is slow. Mark the container as unresponsive, and let another request use the slot.
                if not finished:
                    if container:
                        self._unresponsive_since.setdefault(container, sent_at)
                    if self._slotless_call_count < SLOTLESS_CALLS_MAX:
                        await slot.aclose()  # the emptied stack then holds a place among the slotless requests
                        self._count_as_slotless(slot)
                return await response
        finally:
            # Cancelling does nothing to a finished future, so `cancelled()` then means that no response has arrived.
            response.cancel()
            has_responded = not response.cancelled() and not isinstance(response.exception(), TimeoutError)
            if has_responded:
                self._unresponsive_since.pop(container, None)
            # A worker that got no response may still be blocked in its request, so it is not reused.
            if has_responded and len(self._idle_workers) < self._idle_workers_max:
                self._idle_workers.append(worker)
            else:
                worker.shut_down()

    def _count_as_slotless(self, exit_stack: AsyncExitStack) -> bool:
        """Count a request as running without a slot until `exit_stack` closes. Return False at the limit."""

        def decrement_count() -> None:
            self._slotless_call_count -= 1

        if self._slotless_call_count >= SLOTLESS_CALLS_MAX:
            return False
        self._slotless_call_count += 1
        exit_stack.callback(decrement_count)
        return True

    def _forget_call(self, call: asyncio.Task[Any]) -> None:
        self._calls.discard(call)
        if not call.cancelled():
            # Retrieve the exception, or asyncio would log it when the caller has been cancelled.
            call.exception()
