"""Background secret maintenance on voters: share the data key and delete unused values.

- The data key encrypts the cluster's secrets. Any voter that has the key wraps (encrypts) it for a voter that lacks it.
  This is not left to the leader, because the leader may be the voter that lacks the key.
- A value is kept while the template of a service, task or stored revision refers to it. An external secret also keeps
  its current value, and a volume keeps the last version of the project files that were copied into it (`seeds`).
"""

import asyncio
from collections.abc import Iterator
from functools import partial, reduce
from itertools import islice

import structlog
from msgspec.structs import replace

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.duty import AT_ONCE, INTERRUPTED, LeaderDuty, StepResult, Term
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.objects import TEMPLATES
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, secret_owner_stack
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.seeds import find_seeds_in_use

PAUSE_S = 1.0
INTERVAL_S = 60.0
# Limits on the size of one cleanup transaction.
VALUES_PER_SECRET_MAX = 8
SECRETS_PER_TRANSACTION_MAX = 100

log = structlog.get_logger()


class SecretController:
    """The controller that shares the data key among voters and garbage-collects secret values."""

    def __init__(self, consensus: Consensus, vault: Vault) -> None:
        self._consensus = consensus
        self._vault = vault

    def build_duty(self) -> LeaderDuty:
        """Return the duty that deletes unused values."""
        return LeaderDuty(
            name="secrets",
            purpose="remove unused secrets",
            begin=lambda term: partial(self._delete_unused, term),
            # Nothing is deleted while an object is unreadable, since that object may use any value.
            has_work=lambda state: state.tables[SECRETS].objects and not state.unreadable,
            pause_s=PAUSE_S,
            interval_s=INTERVAL_S,
        )

    async def share_data_keys(self) -> None:
        """Wrap the data keys for each voter that lacks them, until cancelled."""
        with subscribe_to_signals(self._consensus.replica.changed) as changed:
            while True:
                changed.clear()
                state = self._consensus.replica.state
                if self._vault.is_data_key_holder(state) and (change := self._vault.plan_data_key_sharing(state)):
                    try:
                        await self._consensus.submit(change)
                    except INTERRUPTED as error:
                        log.info("data_key_not_shared", error=str(error))
                        # Try again after the pause, even if the state does not change.
                        changed.set()
                await asyncio.sleep(PAUSE_S)
                await changed.wait()

    async def _delete_unused(self, term: Term) -> StepResult:
        """Delete one batch of unused values, and ask to run again at once if the batch was committed."""
        state = term.state
        has_keys = self._vault.is_data_key_holder(state) and not self._vault.is_awaiting_data_key(state)
        if has_keys and (change := collect_unused_secrets(state)) and await term.commit(change):
            return StepResult(wake_at=AT_ONCE)
        return StepResult()

    def problems(self) -> list[str]:
        """Return warnings about secrets whose encryption key is lost."""
        state = self._consensus.replica.state
        vault = self._vault
        if not vault.is_ready(state):
            return []  # only a voter that has received the data keys can tell which of them are lost
        values = state.tables[SECRET_VALUES].objects
        problems = []
        for stored in state.tables[SECRETS].objects.values():
            secret = stored.value
            current = values.get(secret.current)
            if current is not None and vault.is_data_key_missing(state, current.value.value_key):
                cause = "is encrypted with a key that is not available"
                problems.append(f"the {secret.kind} {secret.name} {cause}: deploy or rotate it again")
        return problems


def collect_unused_secrets(state: ClusterState) -> Transaction | None:
    """Return a transaction that deletes a batch of unused values and unmounted stack secrets, or None."""
    steps = list(islice(_plan_deletions(state), SECRETS_PER_TRANSACTION_MAX))
    return replace(reduce(Transaction.merge, steps), reason="remove unused secret values") if steps else None


def _plan_deletions(state: ClusterState) -> Iterator[Transaction]:
    """Yield a deletion for each secret that has unused values, or that its stack no longer mounts."""
    used_ids: set[str] = set()
    for template in state.tables[TEMPLATES].objects.values():
        used_ids.update(file.value for file in template.value.files)
    used_ids |= find_seeds_in_use(state)

    for id_, stored in state.tables[SECRETS].objects.items():
        secret = stored.value
        values = state.tables[SECRET_VALUES].by["secret"].get(id_, {})
        deletions = []
        for value_id, stored_value in values.items():
            if value_id not in used_ids and value_id != secret.current:
                deletions.append(stored_value.build_delete())

        # Delete the secret's unused earlier values first. A later pass can then delete the secret itself.
        if deletions:
            # Rewriting the unchanged secret makes the deletion conflict with a concurrent change to that secret.
            yield reduce(Transaction.merge, deletions[:VALUES_PER_SECRET_MAX], stored.build_update())
        elif secret_owner_stack(secret.name) and used_ids.isdisjoint(values):
            # The secret comes from a Compose file and nothing uses it any more, so it is deleted with all its values.
            # An external secret, which an operator has created, is kept even if it is unused.
            deletions = [stored_value.build_delete() for stored_value in values.values()]
            yield reduce(Transaction.merge, deletions, stored.build_delete())
