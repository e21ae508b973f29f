"""Watches: GET requests that are repeated when the cluster changes.

- The tabs of one session share a watch. Sessions never share responses.
- Requests take turns, and a watch rests for longer than its request took, which bounds the load on the agent.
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

REST_S_MIN = 0.25
REST_S_MAX = 10.0
REST_FACTOR = 2.0
FAN_OUT_PATHS = re.compile(r"/v1/(diagnose|crashes|audit|doctor|traffic|metrics|voters|tasks/[^/]+/snapshot)")
FAN_OUT_REST_FACTOR = 12
"""How much longer a watch rests if its route queries other nodes."""
POLL_INTERVAL_S = 5.0
"""Responses also depend on the time and on other nodes, for which there is no change signal."""
TURN_S_MAX = 0.03
REQUEST_TIMEOUT_S = 30.0
FINAL_STATUSES = (400, 403, 406)
"""Not retried: each denial is audited, and a change of roles closes the WebSocket."""
Message = dict[str, object]


class _Watch:
    """The latest response for one session and path."""

    task: asyncio.Task[None]

    def __init__(self) -> None:
        self.changed = ChangeSignal()
        self.version = 0
        self.snapshot: Message = {}
        self.update: Message = {}
        """The message for a tab that has the previous version."""

    def publish(self, snapshot: Message, patch: Message | None = None) -> None:
        self.snapshot = snapshot
        self.update = {"patch": patch} if patch else snapshot
        self.version += 1
        self.changed.notify()


class Watches:
    """The active watches of all sessions on this node."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._turn = asyncio.Lock()
        self._scope = TaskScope("dashboard watches")
        self._watches: dict[tuple[SessionClient, str], _Watch] = {}

    async def close(self, _app: web.Application) -> None:
        """Stop all watches."""
        await self._scope.close()

    async def follow(self, client: SessionClient, path: str, send: Callable[[Message], Awaitable[None]]) -> None:
        """Send a route's response, and then its changes and errors, until cancelled."""
        if (watch := self._watches.get((client, path))) is None:
            watch = self._watches[client, path] = _Watch()
            watch.task = self._scope.spawn(self._keep_current(watch, client, path))

        sent_version = 0
        try:
            with subscribe_to_signals(watch.changed) as changed:
                while True:
                    changed.clear()
                    previous_version, sent_version = sent_version, watch.version
                    if sent_version != previous_version:
                        await send(watch.update if sent_version == previous_version + 1 else watch.snapshot)
                    await changed.wait()
        finally:
            if not watch.changed.listeners:
                self._watches.pop((client, path)).task.cancel()

    async def _keep_current(self, watch: _Watch, client: SessionClient, path: str) -> None:
        factor = FAN_OUT_REST_FACTOR if FAN_OUT_PATHS.match(path) else 1
        previous_body = b""
        with subscribe_to_signals(self._agent.consensus.applied, self._agent.membership.changed) as changed:
            while True:
                try:
                    async with self._turn:
                        changed.clear()
                        started = time.monotonic()
                        fetching = asyncio.create_task(_fetch(client, path))
                        try:
                            await asyncio.wait([fetching], timeout=TURN_S_MAX)
                        except asyncio.CancelledError:
                            fetching.cancel()
                            raise
                    body = await fetching
                    if not previous_body or not is_same_content(previous_body, body):
                        watch.publish({"data": msgspec.Raw(body)}, compute_patch(previous_body, body))
                        previous_body = body
                except SubrequestFailed as error:
                    previous_body = b""
                    if watch.snapshot != {"error": error.problem}:
                        watch.publish({"error": error.problem})
                    if error.status in FINAL_STATUSES:
                        return

                rest_s = factor * max(REST_S_MIN, REST_FACTOR * (time.monotonic() - started))
                await asyncio.sleep(min(rest_s, REST_S_MAX))
                await wait_for_event(changed, POLL_INTERVAL_S)


async def _fetch(client: SessionClient, path: str) -> bytes:
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S), client.open(path, [JSON]) as chunks:
            return b"".join([chunk async for chunk in chunks])
    except TimeoutError:
        raise SubrequestFailed(504, f"{path} did not respond within {REQUEST_TIMEOUT_S:g} s") from None
