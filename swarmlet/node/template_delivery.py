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
    def __init__(self, fetch: Callable[[TaskId, PrivateField], Awaitable[FieldValue]]) -> None:
        self._fetch = fetch
        self._opened: dict[str, FieldValue] = {}
        """By their sealed texts."""

    async def provide(self, task: Task) -> TaskTemplate:
        """The task's template, in clear. Raises `HostLacks`."""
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
        """Also fetches those of tasks that ran before this agent did."""
        with listening(changed) as woken:
            while True:
                woken.clear()
                own = (each for each in state().tasks_on(node) if each.may_start)
                tasks = {text: each for each in own for text in sealed_texts(each.template).values()}
                self._opened = {text: each for text, each in self._opened.items() if text in tasks}
                pause_s = REST_S
                for task in (each for text, each in tasks.items() if text not in self._opened):
                    try:
                        await self.provide(task)
                    except HostLacks as error:
                        log.debug("template_not_opened", task=task.id, problem=str(error))
                        pause_s = RETRY_S
                        woken.set()
                await asyncio.sleep(pause_s)
                await woken.wait()
