"""Watches: GET requests that are repeated when the cluster changes.

- The tabs of one session share a watch. Sessions never share responses.
- Requests start one at a time, and a watch pauses for longer than its request took, which bounds the agent's load.
- Nothing is queued for a slow tab: it skips to the latest response.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema import JSON
from swarmlet.features.dashboard.patches import compute_patch, is_same_content
from swarmlet.features.dashboard.subrequests import SessionClient, SubrequestFailed

PAUSE_S_MIN = 0.25
PAUSE_S_MAX = 10.0
PAUSE_FACTOR = 2.0
"""After a request, a watch pauses for this multiple of the request's duration, within the two limits above."""
FAN_OUT_PATHS = re.compile(r"/v1/(diagnose|crashes|audit|doctor|traffic|metrics|voters|tasks/[^/]+/snapshot)")
FAN_OUT_PAUSE_FACTOR = 12
"""How many times longer a watch pauses if its route sends requests to other nodes."""
POLL_INTERVAL_S = 5.0
"""Responses also depend on the time and on other nodes, for which there is no change signal."""
LOG_PATHS = re.compile(r"/v1/stacks/[^/]+/deployments/[^/]+/log")
LOG_POLL_INTERVAL_S = 1.0
"""A deployment's log is kept outside Raft, so new lines raise no change signal."""
LOCK_HOLD_S_MAX = 0.03
"""How long one request may keep the other watches waiting. A slower request continues concurrently with them."""
REQUEST_TIMEOUT_S = 30.0
FINAL_STATUSES = (400, 403, 406)
"""Errors that end a watch. Each retry of a denied request would be audited, and could not succeed anyway.

When the user's roles change, the WebSocket is closed and the tab opens its watches again.
"""
Message = dict[str, object]


class _Watch:
    """The latest response for one session and path."""

    task: asyncio.Task[None]

    def __init__(self) -> None:
        self.changed = ChangeSignal()
        self.version = 0
        self.snapshot: Message = {}
        """The message with the whole response, or with its error."""
        self.update: Message = {}
        """The message for a tab that has the previous version: a patch if there is one, and otherwise `snapshot`."""

    def publish(self, snapshot: Message, patch: Message | None = None) -> None:
        """Store a new version of the response and wake the tabs that follow it."""
        self.snapshot = snapshot
        self.update = {"patch": patch} if patch else snapshot
        self.version += 1
        self.changed.notify()


class Watches:
    """The active watches of all sessions on this node."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._request_lock = asyncio.Lock()
        self._scope = TaskScope("dashboard watches")
        self._watches: dict[tuple[SessionClient, str], _Watch] = {}

    async def close(self, _app: web.Application) -> None:
        """Stop all watches."""
        await self._scope.close()

    async def follow(self, client: SessionClient, path: str, send: Callable[[Message], Awaitable[None]]) -> None:
        """Send a route's response, and then its changes and errors, until cancelled."""
        if (watch := self._watches.get((client, path))) is None:
            watch = _Watch()
            self._watches[client, path] = watch
            watch.task = self._scope.spawn(self._keep_current(watch, client, path))

        sent_version = 0
        try:
            with subscribe_to_signals(watch.changed) as changed:
                while True:
                    changed.clear()
                    if watch.version != sent_version:
                        # A patch applies only to the preceding version. A tab that missed one gets the full response.
                        is_next_version = watch.version == sent_version + 1
                        sent_version = watch.version
                        await send(watch.update if is_next_version else watch.snapshot)
                    await changed.wait()
        finally:
            # Stop the watch when its last tab has left.
            if not watch.changed.listeners:
                self._watches.pop((client, path)).task.cancel()

    async def _keep_current(self, watch: _Watch, client: SessionClient, path: str) -> None:
        """Repeat the GET request when the cluster changes, and publish each response or error that differs."""
        fan_out_factor = FAN_OUT_PAUSE_FACTOR if FAN_OUT_PATHS.match(path) else 1
        poll_interval_s = LOG_POLL_INTERVAL_S if LOG_PATHS.match(path) else POLL_INTERVAL_S
        previous_body = b""
        with subscribe_to_signals(self._agent.consensus.applied, self._agent.membership.changed) as changed:
            while True:
                try:
                    # Requests take turns, but a slow one releases the lock early and finishes outside it.
                    async with self._request_lock:
                        changed.clear()
                        started = time.monotonic()
                        fetch_task = asyncio.create_task(_fetch(client, path))
                        try:
                            await asyncio.wait([fetch_task], timeout=LOCK_HOLD_S_MAX)
                        except asyncio.CancelledError:
                            fetch_task.cancel()
                            raise
                    body = await fetch_task
                    if not previous_body or not is_same_content(previous_body, body):
                        watch.publish({"data": msgspec.Raw(body)}, compute_patch(previous_body, body))
                        previous_body = body
                except SubrequestFailed as error:
                    previous_body = b""  # so that the next response is sent whole, even if it has not changed
                    if watch.snapshot != {"error": error.problem}:
                        watch.publish({"error": error.problem})
                    if error.status in FINAL_STATUSES:
                        return

                # Pause in proportion to the request's duration, so that costly watches run less often.
                pause_s = fan_out_factor * max(PAUSE_S_MIN, PAUSE_FACTOR * (time.monotonic() - started))
                await asyncio.sleep(min(pause_s, PAUSE_S_MAX))
                await wait_for_event(changed, poll_interval_s)


async def _fetch(client: SessionClient, path: str) -> bytes:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S), client.open(path, [JSON]) as chunks:
            return b"".join([chunk async for chunk in chunks])
    except TimeoutError:
        raise SubrequestFailed(504, f"{path} did not respond within {REQUEST_TIMEOUT_S:g} s") from None
