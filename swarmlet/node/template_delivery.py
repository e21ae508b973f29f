"""Decrypted template fields (environment, commands, labels) of this node's tasks.

A node keeps them in memory for as long as it has the tasks, so it can recreate a container while no voter is
reachable. Restarting an existing container needs none of them.
"""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from swarmlet._util.waiting import Signal, listening
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.sealed_fields import (
    FieldValue,
    PrivateField,
    as_opened,
    sealed_texts,
)
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import HostLacks

REST_S, RETRY_S = 0.5, 5.0

log = structlog.get_logger()


class TemplateDelivery:
    """In-memory cache of the decrypted template fields of local tasks."""

    def __init__(self, fetch: Callable[[TaskId, PrivateField], Awaitable[FieldValue]]) -> None:
        self._fetch = fetch
        self._opened: dict[str, FieldValue] = {}
        """Plaintext values by ciphertext."""

    async def provide(self, task: Task) -> TaskTemplate:
        """Return a task's template with all fields decrypted. Raises `HostLacks`."""
        values = {}
        for field, text in sealed_texts(task.template).items():
            if text not in self._opened:
                try:
                    self._opened[text] = await self._fetch(task.id, field)
                except SwarmletError as error:
                    raise HostLacks(f"its {field} ({error})") from None
            values[field] = self._opened[text]
        return task.template.model_copy(update=as_opened(values))

    async def run(self, node: NodeId, state: Callable[[], ClusterState], changed: Signal) -> None:
        """Prefetch the fields of all local tasks, including adopted ones, and evict unused ones, until cancelled."""
        with listening(changed) as woken:
            while True:
                woken.clear()
                startable = (assigned for assigned in state().tasks_on(node) if assigned.may_start)
                tasks = {
                    text: local_task for local_task in startable for text in sealed_texts(local_task.template).values()
                }
                self._opened = {text: value for text, value in self._opened.items() if text in tasks}
                pause_s = REST_S
                for task in (missing for text, missing in tasks.items() if text not in self._opened):
                    try:
                        await self.provide(task)
                    except HostLacks as error:
                        log.debug("template_not_opened", task=task.id, problem=str(error))
                        pause_s = RETRY_S
                        woken.set()
                await asyncio.sleep(pause_s)
                await woken.wait()
