"""Background secret maintenance on voters: share the data key and delete unused values.

- Any key holder wraps the data key for a voter that lacks it, since that voter may be the leader.
- A value is kept while the template of a service, task or stored revision refers to it. An external secret also keeps
  its current value, and a volume keeps the seed that it has received last (see `seeds`).
"""

import asyncio
from collections.abc import Iterator
from functools import reduce
from itertools import islice

import structlog
from msgspec.structs import replace

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.model.objects import TEMPLATES
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, secret_owner_stack
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.secrets.seeds import find_seeds_in_use

REST_S, STEP_S = 1.0, 0.02
"""The pause between checks, and the shorter pause after a successful write."""
VALUES_AT_ONCE, FORGOTTEN_AT_ONCE = 8, 100
"""Limits for one transaction: values of each secret, and secrets."""

log = structlog.get_logger()


class SecretController:
    """The controller that shares the data key among voters and garbage-collects secret values."""

    def __init__(self, consensus: Consensus, vault: Vault) -> None:
        self._consensus, self._vault = consensus, vault
        self._failure = ""

    async def run(self) -> None:
        """Submit maintenance transactions whenever the state changes, until cancelled."""
        with subscribe_to_signals(self._consensus.role_changed, self._consensus.replica.changed) as woken:
            while True:
                woken.clear()
                try:
                    if (change := self._next()) is not None and (await self._consensus.submit(change)).succeeded:
                        await asyncio.sleep(STEP_S)
                        continue
                    self._failure = ""
                except (SwarmletError, TimeoutError) as error:
                    if self._failure != str(error):
                        log.warning("secrets_reconcile_failed", error=str(error))
                    self._failure = str(error)
                    woken.set()
                await asyncio.sleep(REST_S)
                await woken.wait()

    def _next(self) -> Transaction | None:
        state, vault = self._consensus.replica.state, self._vault
        if not vault.is_data_key_holder(state):
            return None
        if not self._consensus.is_leader:
            return vault.plan_data_key_sharing(state) if self._consensus.leader_id is not None else None
        if state.unreadable or vault.is_awaiting_data_key(state):
            return None
        return collect_unused_secrets(state)

    def problems(self) -> list[str]:
        """Return warnings about failed maintenance and secrets whose encryption key is lost."""
        state, vault = self._consensus.replica.state, self._vault
        messages = [f"secrets are not being reconciled: {self._failure}"] if self._failure else []
        if not vault.is_ready(state):
            return messages
        values = state.tables[SECRET_VALUES].objects
        return messages + [
            f"the {each.kind} {each.name} is encrypted with a key that is not available: deploy or rotate it again"
            for each in (stored.value for stored in state.tables[SECRETS].objects.values())
            if each.current in values and vault.is_data_key_missing(state, values[each.current].value.value_key)
        ]


def collect_unused_secrets(state: ClusterState) -> Transaction | None:
    """Return a transaction that deletes a batch of unused values and unmounted stack secrets, or None."""
    steps = list(islice(_unused(state), FORGOTTEN_AT_ONCE))
    return replace(reduce(Transaction.merge, steps), reason="remove unused secret values") if steps else None


def _unused(state: ClusterState) -> Iterator[Transaction]:
    used = {file.value for each in state.tables[TEMPLATES].objects.values() for file in each.value.files}
    used |= find_seeds_in_use(state)
    for id_, stored in state.tables[SECRETS].objects.items():
        values = state.tables[SECRET_VALUES].by["secret"].get(id_, {})
        unused = [
            each.build_delete() for name, each in values.items() if name not in used and name != stored.value.current
        ]
        if unused:
            yield reduce(Transaction.merge, unused[:VALUES_AT_ONCE], stored.build_update())
        elif secret_owner_stack(stored.value.name) and used.isdisjoint(values):
            yield reduce(Transaction.merge, (each.build_delete() for each in values.values()), stored.build_delete())
