"""Peer calls by which a worker, which has no data key, gets its tasks' keys and encrypted fields from a voter.

- A voter decides by the committed state and the caller's mTLS identity, never by what the caller claims.
- The caller sends its store revision, and the voter catches up to it first. No quorum is needed.
- A node gets a task's keys and encrypted fields only while the task is assigned to it and may still start.
- A worker caches a task's keys on disk for the same period, and uses the cache while it has no leader.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Generic, TypeVar

from msgspec import Struct, msgpack

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.key_cache import KeyCache
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.model.encrypted_fields import FieldValue, SensitiveField
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.templates import decrypt_template_field
from swarmlet.workloads.seeds import list_bundle_versions

CATCH_UP_TIMEOUT_S = 2.0
CALL_TIMEOUT_S = 5.0
VOTERS_TRIED_MAX = 3
AUDITED_TARGETS_MAX = 50
T = TypeVar("T", bound=Sequence[str])
ResponseT = TypeVar("ResponseT")


class KeyRequest(Struct, Generic[T], frozen=True):
    """A request for the keys of a target: a task's id, or some host names."""

    revision: int
    target: T


class _DecryptedField(Struct, frozen=True):
    value: FieldValue


# Any cluster member may call these RPCs, but it gets only the keys and fields of its own tasks.
VALUE_KEYS_RPC = Rpc("secrets.value_keys", KeyRequest[str], dict[str, bytes], TrustLevel.MEMBER, CALL_TIMEOUT_S)
ENCRYPTED_FIELD_RPCS = {
    field: Rpc(f"secrets.{field}", KeyRequest[str], _DecryptedField, TrustLevel.MEMBER, CALL_TIMEOUT_S)
    for field in SensitiveField
}


class KeysRefused(SwarmletError):
    """A key request was denied, or no voter can currently serve it."""


def _require_assigned_task(state: ClusterState, node: NodeId, task_id: TaskId) -> Task:
    """Return a task if it is assigned to the node and may still start. Raises `KeysRefused` otherwise."""
    stored = state.tasks.get(task_id)
    is_member = state.role_of(node) is not None
    if stored is None or stored.value.node != node or not is_member:
        raise KeysRefused("the task is not assigned to this node")
    if not stored.value.may_start:
        raise KeysRefused("the task has ended")
    return stored.value


def authorized_secret_values(state: ClusterState, node: NodeId, task_id: TaskId) -> list[SecretValue]:
    """Return the secret values that a node may decrypt for one of its tasks. Raises `KeysRefused`."""
    task = _require_assigned_task(state, node, task_id)
    values = state.tables[SECRET_VALUES].objects
    secrets = state.tables[SECRETS].objects
    stack = task.service.split(".")[0]
    # `file.value` is the id of a stored value, or empty if the file has none.
    for file in task.template.files:
        if file.value and (file.value not in values or not secrets[file.secret_id].value.is_mountable_by(stack)):
            raise KeysRefused(f"the {file.kind} {file.source} was removed, or the stack's access was revoked")
    return [values[file.value].value for file in task.template.files if file.value]


class VoterKeyRpc:
    """The client and server of the RPCs that need the cluster's encryption key, which only voters serve and audit."""

    def __init__(
        self, consensus: Consensus, membership: Memberlist, network: PeerNetwork, vault: Vault, audit: AuditLog
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self._network = network
        self._vault = vault
        self._audit = audit
        self.node_id = network.node_id

    @property
    def state(self) -> ClusterState:
        """This node's replica of the desired state."""
        return self._consensus.replica.state

    @property
    def has_leader(self) -> bool:
        """Whether this node is in contact with a leader."""
        return self._consensus.has_recent_leader_contact

    async def call_any_voter(self, rpc: Rpc[KeyRequest[T], ResponseT], target: T) -> ResponseT:
        """Call up to `VOTERS_TRIED_MAX` voters, live ones first, and return the first response.

        Raises:
            KeysRefused: If none of them grants the request.
        """
        observed = self._membership.observed()
        others = self.state.identities.keys() - {self.node_id}
        voters = [node for node in others if self.state.role_of(node) is NodeRole.VOTER]
        random.SystemRandom().shuffle(voters)
        voters.sort(key=lambda node: observed.liveness(node) is not Liveness.ALIVE)  # False sorts first
        try:
            return await self._network.call_any(voters[:VOTERS_TRIED_MAX], rpc, KeyRequest(self.state.revision, target))
        except CallFailed as error:
            raise KeysRefused(f"no voter returned the keys: {error}") from None

    def serve(self, rpc: Rpc[KeyRequest[T], ResponseT], respond: Callable[[NodeId, T], ResponseT]) -> None:
        """Serve an RPC with `respond(caller, target)`, which raises `KeysRefused` to deny a request."""

        async def handle(caller: NodeId, request: KeyRequest[T]) -> ResponseT:
            await self._wait_for_revision(request.revision)
            if not self._vault.is_ready(self.state):
                raise KeysRefused("the node that was asked has no data key")

            # Both a grant and a refusal are audited.
            identity = self.state.identities.get(caller)
            principal = f"node:{identity.value.name if identity else caller}"
            target = request.target
            resource = target if isinstance(target, str) else ",".join(target[:AUDITED_TARGETS_MAX])
            try:
                response = respond(caller, target)
            except KeysRefused as refused:
                self._audit.record(principal, rpc.name, resource, "denied", reason=str(refused))
                raise
            self._audit.record(principal, rpc.name, resource, "read")
            return response

        self._network.serve(rpc, handle)

    async def _wait_for_revision(self, revision: int) -> None:
        """Wait until this voter's store has reached the caller's revision. Raises `KeysRefused` if it stays behind."""
        try:
            with subscribe_to_signals(self._consensus.replica.changed) as changed:
                async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                    while self._consensus.store.revision < revision:
                        changed.clear()
                        await changed.wait()
        except TimeoutError:
            # Writes to user-owned objects advance the revision without firing the change signal, so the store may have
            # caught up even though the wait has timed out.
            if self._consensus.store.revision < revision:
                raise KeysRefused("the queried voter is behind") from None


class TaskKeyProvider:
    """Gets the keys and private fields of this node's tasks: from the local vault on a voter, else from a voter."""

    def __init__(self, calls: VoterKeyRpc, vault: Vault, cache: KeyCache) -> None:
        self._voter_rpc = calls
        self._vault = vault
        self._cache = cache
        calls.serve(VALUE_KEYS_RPC, self._value_keys)
        for field, rpc in ENCRYPTED_FIELD_RPCS.items():
            calls.serve(rpc, partial(self._decrypt_field, field))

    async def value_keys(self, task: TaskId) -> dict[str, bytes]:
        """Return the keys that decrypt a task's secrets, configs and project files, by value id.

        Raises `KeysRefused` or `SecretUndecryptable`.
        """
        if self._can_decrypt_locally():
            return self._value_keys(self._voter_rpc.node_id, task)
        # Without a leader the voters may be unreachable, so the keys that were cached on disk are used.
        if not self._voter_rpc.has_leader and (cached_keys := self._cache.entries.get(task)) is not None:
            return msgpack.decode(cached_keys, type=dict[str, bytes])
        keys = await self._voter_rpc.call_any_voter(VALUE_KEYS_RPC, task)
        await self._cache.update({task: msgpack.encode(keys)}, self._startable_tasks)
        return keys

    async def forget_ended_tasks(self, state_changed: ChangeSignal) -> None:
        """Delete the cached keys of tasks that will not start again, until cancelled."""
        with subscribe_to_signals(state_changed) as changed:
            while True:
                changed.clear()
                if self._cache.entries:
                    await self._cache.update({}, self._startable_tasks)  # adds nothing, and only prunes
                await changed.wait()

    async def decrypt_field(self, task: TaskId, field: SensitiveField) -> FieldValue:
        """Return one decrypted field of a task's template. Raises `KeysRefused` or `SecretUndecryptable`."""
        if self._can_decrypt_locally():
            return self._decrypt_field(field, self._voter_rpc.node_id, task).value
        return (await self._voter_rpc.call_any_voter(ENCRYPTED_FIELD_RPCS[field], task)).value

    def _can_decrypt_locally(self) -> bool:
        """Return whether this node is a voter that has received the cluster's data keys."""
        return self._vault.is_ready(self._voter_rpc.state)

    def _startable_tasks(self) -> set[str]:
        """Return the ids of this node's tasks that may still start. The cache drops the keys of all other tasks."""
        return {task.id for task in self._voter_rpc.state.tasks_on(self._voter_rpc.node_id) if task.may_start}

    def _value_keys(self, node: NodeId, task_id: str) -> dict[str, bytes]:
        """Decrypt the keys that a node may have for one of its tasks. Only a voter can do this."""
        state = self._voter_rpc.state
        values = authorized_secret_values(state, node, TaskId(task_id))
        # A seed is a set of project files that a deploy copies into a volume. Merging a new version into the volume
        # compares it with the earlier versions, so the node needs the keys of all that can still be decrypted.
        seeds = {mount.seed for mount in state.tasks[TaskId(task_id)].value.template.mounts if mount.seed}
        for seed in seeds:
            versions = list_bundle_versions(state, seed).values()
            values += [value for value in versions if not self._vault.is_data_key_missing(state, value.value_key)]
        return {value.id: self._vault.decrypt(state, value.value_key) for value in values}

    def _decrypt_field(self, field: SensitiveField, node: NodeId, task_id: str) -> _DecryptedField:
        """Decrypt one template field of a task that is assigned to the node. Only a voter can do this."""
        task = _require_assigned_task(self._voter_rpc.state, node, TaskId(task_id))
        value = decrypt_template_field(self._voter_rpc.state, self._vault, task.service, task.template, field)
        return _DecryptedField(value)
