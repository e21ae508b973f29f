"""Decrypted template fields (environment, commands, labels) and probes of this node's tasks.

A node keeps them in memory for as long as it has the tasks, so it can recreate a container while no voter is
reachable. Restarting an existing container needs none of them.
"""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.errors import SwarmletError
from swarmlet.model.encrypted_fields import (
    FieldValue,
    SensitiveField,
    TextSource,
    build_decrypted_update,
    decrypt_container_texts,
    decrypt_texts,
    get_field_ciphertexts,
    list_container_texts,
    list_encrypted_texts,
)
from swarmlet.model.ids import NodeId, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.spec import Probe, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import HostResourcesExhausted

MIN_INTERVAL_S = 0.5
RETRY_S = 5.0

log = structlog.get_logger()


class DecryptedTemplateCache:
    """In-memory cache of the decrypted template fields of local tasks."""

    def __init__(self, fetch: Callable[[TaskId, SensitiveField], Awaitable[FieldValue]], texts: TextSource) -> None:
        self._fetch_field = fetch
        self._string_decryptor = texts
        """Decrypts the individually encrypted strings in probes, container options and mount options."""
        self._decrypted: dict[str, FieldValue] = {}
        """Plaintext values by ciphertext."""

    async def decrypt_template(self, task: Task) -> TaskTemplate:
        """Return a task's template with all fields decrypted.

        Raises:
            HostResourcesExhausted: If a field cannot be fetched, which is no fault of the task. Its message follows the
                words "required resource unavailable on this node:".
        """
        # Some fields are encrypted as a whole, and each is fetched once. Other fields contain single encrypted strings.
        values = {}
        for field, ciphertext in get_field_ciphertexts(task.template).items():
            if ciphertext not in self._decrypted:
                try:
                    self._decrypted[ciphertext] = await self._fetch_field(task.id, field)
                except SwarmletError as error:
                    raise HostResourcesExhausted(f"its {field} ({error})") from None
            values[field] = self._decrypted[ciphertext]
        try:
            await self._string_decryptor.fetch(list_container_texts(task.template))
        except SwarmletError as error:
            raise HostResourcesExhausted(f"its container and mount options ({error})") from None
        template = decrypt_container_texts(task.template, stack_of(task.service), self._string_decryptor.find)
        return template.model_copy(update=build_decrypted_update(values))

    async def decrypt_probe(self, task: Task, probe: Probe) -> Probe:
        """Return one of a task's probes decrypted. Raises `SwarmletError`."""
        await self._string_decryptor.fetch(list_encrypted_texts(probe))
        return decrypt_texts(probe, stack_of(task.service), self._string_decryptor.find)

    def cached_template(self, task: Task) -> TaskTemplate:
        """Return a task's template with the fields decrypted that this node has already fetched."""
        ciphertexts = get_field_ciphertexts(task.template)
        values = {
            field: self._decrypted[ciphertext]
            for field, ciphertext in ciphertexts.items()
            if ciphertext in self._decrypted
        }
        # `values` has the fields that are encrypted as a whole. Other fields contain single encrypted strings.
        template = decrypt_texts(task.template, stack_of(task.service), self._string_decryptor.find)
        template = decrypt_container_texts(template, stack_of(task.service), self._string_decryptor.find)
        return template.model_copy(update=build_decrypted_update(values))

    async def run(self, node: NodeId, state: Callable[[], ClusterState], changed: ChangeSignal) -> None:
        """Prefetch the fields of all local tasks, including adopted ones, and evict unused ones, until cancelled."""
        with subscribe_to_signals(changed) as wakeup:
            while True:
                wakeup.clear()
                # Keep only the decrypted fields of tasks that may still start.
                tasks_by_ciphertext = {}
                for task in state().tasks_on(node):
                    if task.may_start:
                        for ciphertext in get_field_ciphertexts(task.template).values():
                            tasks_by_ciphertext[ciphertext] = task
                self._decrypted = {
                    ciphertext: value
                    for ciphertext, value in self._decrypted.items()
                    if ciphertext in tasks_by_ciphertext
                }

                # Fetch the missing fields. After a failure, run again even if the state does not change.
                pause_s = MIN_INTERVAL_S
                for ciphertext, task in tasks_by_ciphertext.items():
                    if ciphertext in self._decrypted:
                        continue
                    try:
                        await self.decrypt_template(task)
                    except HostResourcesExhausted as error:
                        log.debug("template_decryption_failed", task=task.id, problem=str(error))
                        pause_s = RETRY_S
                        wakeup.set()
                await asyncio.sleep(pause_s)
                await wakeup.wait()
