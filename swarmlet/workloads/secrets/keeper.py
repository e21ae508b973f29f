"""What voters do for secrets unasked: share the data key, seal what older releases stored, forget unused values.

Rules:
- Any holder wraps the data key for a voter that lacks it: the leader may be that voter.
- A template that is sealed afterwards keeps its revision (`TaskTemplate.former_revisions`), so no task is replaced.
- A value is kept while a template names it: of a service, of a task, or of a revision that a rollback may bring back.
  An external secret also keeps its current value.
"""

import asyncio
import time
from collections.abc import Iterator
from functools import reduce
from itertools import islice
from typing import Any

import structlog
from msgspec.structs import replace

from swarmlet._util.waiting import listening
from swarmlet.cluster.pki.envelope import Envelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.model.bonds import with_same_revision
from swarmlet.model.ids import ServiceId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import TEMPLATES, Task
from swarmlet.model.sealed_fields import to_be_sealed
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, owner_of
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.secrets import state_keys
from swarmlet.workloads.secrets.changes import NOTHING, SecretWrites, secret_by_target
from swarmlet.workloads.secrets.templates import sealed_fields

REST_S, STEP_S = 1.0, 0.02
"""Between two looks, however much changes; and where one has just written something."""
SEALED_AT_ONCE, FORGOTTEN_AT_ONCE = 8, 100
"""Objects in one transaction. Each that is sealed may bring 350 KB of files."""

log = structlog.get_logger()


class SecretKeeper:
    def __init__(self, consensus: Consensus, vault: Vault) -> None:
        self._consensus, self._vault = consensus, vault
        self._failure = ""

    async def run(self) -> None:
        with listening(self._consensus.role_changed, self._consensus.replica.changed) as woken:
            while True:
                woken.clear()
                try:
                    if (change := self._next()) is not None and (await self._consensus.submit(change)).succeeded:
                        await asyncio.sleep(STEP_S)
                        continue
                    self._failure = ""
                except (SwarmletError, TimeoutError) as error:
                    if self._failure != str(error):
                        log.warning("secrets_not_tended", problem=str(error))
                    self._failure = str(error)
                    woken.set()
                await asyncio.sleep(REST_S)
                await woken.wait()

    def _next(self) -> Transaction | None:
        state, vault = self._consensus.replica.state, self._vault
        if state.level < KINDS[SECRETS].since or not vault.is_holder(state):
            return None
        if not self._consensus.is_leader:
            return vault.shared(state) if self._consensus.leader_id is not None else None
        if state.unreadable or vault.is_waiting(state):
            return None
        return sealed_afterwards(state, vault, time.time()) or forgotten(state)

    def problems(self) -> list[str]:
        state, vault = self._consensus.replica.state, self._vault
        told = [f"secrets are not looked after: {self._failure}"] if self._failure else []
        if not vault.is_ready(state):
            return told
        values = state.tables[SECRET_VALUES].objects
        return told + [
            f"the {each.kind} {each.name} is sealed with a key that is not here: deploy or rotate it again"
            for each in (stored.value for stored in state.tables[SECRETS].objects.values())
            if each.current in values and vault.is_lost(state, values[each.current].value.value_key)
        ]


def sealed_afterwards(state: ClusterState, vault: Vault, now: float) -> Transaction | None:
    """The next few objects that have files in clear; after them, those with a `PrivateField` in clear."""
    writes, change = SecretWrites(state, vault, now), replace(NOTHING, reason="seal secrets and configs")
    clear = (each for each in _templates(state) if any(not file.value for file in each[2].files))
    for stored, service, template in islice(clear, SEALED_AT_ONCE):
        change = change.plus(_with_template(stored, _sealed(writes, service, template)))
    return writes.beside(change) if change.operations else _fields_sealed(state, vault)


def _fields_sealed(state: ClusterState, vault: Vault) -> Transaction | None:
    if not state_keys.encrypts(state):
        return None
    level = state.level
    clear = (each for each in _templates(state) if to_be_sealed(each[2], level))
    change = replace(NOTHING, reason="seal environments, commands and labels")
    for stored, service, template in islice(clear, SEALED_AT_ONCE):
        if (key := state_keys.current_key(state, vault)) is None:
            return state_keys.new_key(state, vault)
        fields = sealed_fields(state, vault, key, service, template)
        change = change.plus(_with_template(stored, with_same_revision(template, fields)))
    return change if change.operations else None


def _with_template(stored: Versioned[Any], template: TaskTemplate) -> Transaction:
    if isinstance(stored.value, Task):
        return stored.changed(template=template)
    return stored.changed(spec=stored.value.spec.model_copy(update={"template": template}))


def _templates(state: ClusterState) -> Iterator[tuple[Versioned[Any], ServiceId, TaskTemplate]]:
    """Services come after tasks and former revisions, so that their values end up as the current ones.

    A service's present revision comes after the service: the leader copies the service into it, also one in clear.
    """
    present = []
    for id_, revisions in state.history.items():
        service = state.services.get(id_)
        for each in revisions.values():
            if service is not None and each.value.revision == service.value.revision:
                present.append((each, id_, each.value.spec.template))
            else:
                yield each, id_, each.value.spec.template
    yield from ((each, each.value.service, each.value.template) for each in state.tasks.values())
    yield from ((each, id_, each.value.spec.template) for id_, each in state.services.items())
    yield from present


def _sealed(writes: SecretWrites, service: ServiceId, template: TaskTemplate) -> TaskTemplate:
    files = list(template.files)
    for at, file in enumerate(files):
        if not file.value:
            secret = secret_by_target(service, file)
            files[at] = file.referring(secret.name, writes.set(secret, Envelope.of(file.content), was_clear=True))
    return with_same_revision(template, {"files": tuple(files)})


def forgotten(state: ClusterState) -> Transaction | None:
    """The next few values that nothing needs, and the secrets that their stacks mount no more."""
    steps = list(islice(_unused(state), FORGOTTEN_AT_ONCE))
    return replace(reduce(Transaction.plus, steps), reason="forget values that nothing mounts") if steps else None


def _unused(state: ClusterState) -> Iterator[Transaction]:
    used = {file.value for each in state.tables[TEMPLATES].objects.values() for file in each.value.files}
    for id_, stored in state.tables[SECRETS].objects.items():
        values = state.tables[SECRET_VALUES].by["secret"].get(id_, {})
        unused = [each.deleted() for name, each in values.items() if name not in used and name != stored.value.current]
        if unused:
            yield reduce(Transaction.plus, unused[:SEALED_AT_ONCE], stored.changed())
        elif owner_of(stored.value.name) and used.isdisjoint(values):
            yield reduce(Transaction.plus, (each.deleted() for each in values.values()), stored.deleted())
