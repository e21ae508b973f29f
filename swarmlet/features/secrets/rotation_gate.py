"""Refuse the rotation of a password that a database would ignore, and remember the value that a rotation replaces."""

from collections.abc import Collection

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.secrets.changes import require_secret, services_using_secret
from swarmlet.model.ids import StackName
from swarmlet.model.secrets import secret_owner_stack
from swarmlet.model.stack_memory import Rotation
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.memory.changes import read_fingerprint
from swarmlet.workloads.memory.passwords import find_changed_passwords, remember_logins
from swarmlet.workloads.memory.recall import require_accepted
from swarmlet.workloads.memory.record import build_memory_write, get_memory
from swarmlet.workloads.memory.rotations import remember_rotation


def gate_rotation(
    state: ClusterState,
    vault: Vault,
    transaction: Transaction,
    id_: str,
    author: str,
    accepted_ids: Collection[str],
    now: float,
) -> Transaction:
    """Return the transaction of a rotation with what its stacks must remember. Raises `AdmissionError`."""
    after = state.after(transaction)
    secret = require_secret(state, id_).value
    new_value = require_secret(after, id_).value.current
    old_fingerprint = read_fingerprint(state, vault, secret.current)
    new_fingerprint = read_fingerprint(after, vault, new_value)
    owner = secret_owner_stack(secret.name)

    stacks = {service.stack for service in services_using_secret(state, id_)}
    for stack in sorted(stacks | {StackName(owner)} if owner else stacks):
        memory = get_memory(state, stack)
        risks = [] if state.is_copy(stack) else list(find_changed_passwords(state, after, vault, memory))
        require_accepted(stack, risks, accepted_ids)
        memory = remember_logins(state, after, vault, memory)
        if owner and old_fingerprint not in ("", new_fingerprint):
            rotation = Rotation(
                secret=id_,
                at=now,
                author=author,
                fingerprint=old_fingerprint,
                new_value=new_value,
                is_database_password=bool(risks),
            )
            memory = remember_rotation(memory, rotation, new_fingerprint)
        transaction = transaction.merge(build_memory_write(state, memory))
    return transaction
