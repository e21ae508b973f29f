"""What a worker asks a voter for, since it has no data key: its tasks' keys and templates, and HTTPS certificates.

Rules:
- A voter judges by the agreed state and by who the stream says that the caller is, never by what the caller says.
- The caller names its store revision, and the voter catches up to that first. No quorum is needed.
- A node gets a task's keys and sealed fields while the task is assigned to it, is to run and has not ended.
- A node gets certificates if the voter's own `ingress.nodes` is empty or names it. No authority's key ever leaves.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from msgspec import DecodeError, msgpack

from swarmlet._util.waiting import listening
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId, TaskId, is_ip_address
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness
from swarmlet.model.sealed_fields import FieldValue, PrivateField
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.host import FETCHED_AT_ONCE, GivenCertificates, HostCertificates
from swarmlet.workloads.secrets.templates import value_of

VALUE_KEYS, HTTPS_KEYS = "secrets.value_keys", "secrets.https_keys"
SEALED_FIELDS = {each: f"secrets.{each}" for each in PrivateField}
CAUGHT_UP_WITHIN_S, CALL_TIMEOUT_S = 2.0, 5.0
VOTERS_ASKED_MAX = 3
T = TypeVar("T")


class KeysRefused(SwarmletError):
    """The caller is not to have what it asks for, or nobody can give it now."""


def _own_task(state: ClusterState, node: NodeId, task_id: TaskId) -> Task:
    stored = state.tasks.get(task_id)
    if stored is None or stored.value.node != node or state.role_of(node) is None:
        raise KeysRefused("the task is not assigned to this node")
    if not stored.value.may_start:
        raise KeysRefused("the task has ended")
    return stored.value


def values_for(state: ClusterState, node: NodeId, task_id: TaskId) -> list[SecretValue]:
    """Those that a node may open for a task. Raises `KeysRefused`."""
    task = _own_task(state, node, task_id)
    values, secrets, stack = (
        state.tables[SECRET_VALUES].objects,
        state.tables[SECRETS].objects,
        task.service.split(".")[0],
    )
    for file in task.template.files:
        if file.value and (file.value not in values or not secrets[file.secret_id].value.is_for(stack)):
            raise KeysRefused(f"the {file.kind} {file.source} was removed, or taken from the stack")
    return [values[file.value].value for file in task.template.files if file.value]


class KeyCalls:
    def __init__(
        self,
        consensus: Consensus,
        membership: Memberlist,
        network: PeerNetwork,
        vault: Vault,
        audit: AuditLog,
        ingress_nodes: Sequence[str],
    ) -> None:
        self._consensus, self._membership, self._network = consensus, membership, network
        self._vault, self._audit, self._ingress_nodes = vault, audit, ingress_nodes
        network.on_call(VALUE_KEYS, self._on_value_keys)
        for field, method in SEALED_FIELDS.items():
            network.on_call(method, partial(self._on_sealed_field, field))
        network.on_call(HTTPS_KEYS, self._on_https_keys)

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    async def value_keys(self, task: TaskId) -> dict[str, bytes]:
        """By the values' ids. Raises `KeysRefused`, `SecretLost`."""
        if self._vault.is_ready(self._state):
            return self._value_keys(self._network.node_id, task)
        return msgpack.decode(await self._ask(VALUE_KEYS, task), type=dict[str, bytes])

    async def sealed_field(self, task: TaskId, field: PrivateField) -> FieldValue:
        """Raises `KeysRefused`, `SecretLost`."""
        if self._vault.is_ready(self._state):
            return self._sealed_field(self._network.node_id, task, field)
        value: FieldValue = msgpack.decode(await self._ask(SEALED_FIELDS[field], task), type=FieldValue)
        return value

    async def certificates(self, hosts: Sequence[str]) -> GivenCertificates:
        """Raises `KeysRefused`."""
        given: GivenCertificates = msgpack.decode(await self._ask(HTTPS_KEYS, hosts), type=GivenCertificates)
        return given

    async def _ask(self, method: str, about: object) -> bytes:
        observed = self._membership.observed()
        others = self._state.identities.keys() - {self._network.node_id}
        voters = [node for node in others if self._state.role_of(node) is NodeRole.VOTER]
        random.SystemRandom().shuffle(voters)
        voters.sort(key=lambda node: observed.liveness(node) is not Liveness.ALIVE)
        body, failure = msgpack.encode((self._state.revision, about)), "none is known"
        for voter in voters[:VOTERS_ASKED_MAX]:
            try:
                return await self._network.call(voter, method, body, CALL_TIMEOUT_S)
            except SwarmletError as error:
                failure = str(error)
        raise KeysRefused(f"no voter gives the keys: {failure}")

    # A voter's side

    async def _on_value_keys(self, sender: NodeId, body: bytes) -> bytes:
        revision, task = _request(body, tuple[int, str])
        await self._reach(revision)
        return self._audited(sender, VALUE_KEYS, task, lambda: self._value_keys(sender, TaskId(task)))

    async def _on_sealed_field(self, field: PrivateField, sender: NodeId, body: bytes) -> bytes:
        revision, task = _request(body, tuple[int, str])
        await self._reach(revision)
        return self._audited(
            sender, SEALED_FIELDS[field], task, lambda: self._sealed_field(sender, TaskId(task), field)
        )

    async def _on_https_keys(self, sender: NodeId, body: bytes) -> bytes:
        revision, asked = _request(body, tuple[int, list[str]])
        hosts = asked[:FETCHED_AT_ONCE]
        await self._reach(revision)
        return self._audited(sender, HTTPS_KEYS, ",".join(hosts), lambda: self._certificates(sender, hosts))

    def _value_keys(self, node: NodeId, task: TaskId) -> dict[str, bytes]:
        return {each.id: self._vault.open(self._state, each.value_key) for each in values_for(self._state, node, task)}

    def _sealed_field(self, node: NodeId, task_id: TaskId, field: PrivateField) -> FieldValue:
        task = _own_task(self._state, node, task_id)
        return value_of(self._state, self._vault, task.service, task.template, field)

    def _certificates(self, node: NodeId, hosts: Sequence[str]) -> GivenCertificates:
        identity = self._identity(node)
        if identity is None or identity.is_removed:
            raise KeysRefused("this node is no member")
        if self._ingress_nodes and identity.name not in self._ingress_nodes:
            raise KeysRefused(f"ingress.nodes in the voter's configuration does not name {identity.name}")
        address = self._membership.address(node)
        # A node says its address itself: a host name there would get it a certificate for any name.
        names = (identity.name, *([address.host] if address and is_ip_address(address.host) else []))
        return HostCertificates(self._vault, names).given(self._state, hosts)

    def _audited(self, sender: NodeId, action: str, target: str, answer: Callable[[], object]) -> bytes:
        if not self._vault.is_ready(self._state):
            raise KeysRefused("the node that was asked has no data key")
        identity = self._identity(sender)
        who = f"node:{identity.name if identity else sender}"
        try:
            found = answer()
        except KeysRefused as refused:
            self._audit.record(who, action, target, "denied", reason=str(refused))
            raise
        self._audit.record(who, action, target, "read")
        return msgpack.encode(found)

    def _identity(self, node: NodeId) -> NodeIdentity | None:
        stored = self._state.identities.get(node)
        return stored.value if stored else None

    async def _reach(self, revision: int) -> None:
        try:
            with listening(self._consensus.replica.changed) as changed:
                async with asyncio.timeout(CAUGHT_UP_WITHIN_S):
                    while self._consensus.store.revision < revision:
                        changed.clear()
                        await changed.wait()
        except TimeoutError:
            if self._consensus.store.revision < revision:  # people's own objects wake nobody
                raise KeysRefused("the voter that was asked is behind") from None


def _request(body: bytes, shape: type[T]) -> T:
    try:
        return msgpack.decode(body, type=shape)
    except (DecodeError, UnicodeDecodeError):
        raise KeysRefused("the request can't be read") from None
