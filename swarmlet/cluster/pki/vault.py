"""Encryption of secrets at rest, with a data key that is wrapped for each of its holders.

- Ciphertexts use AES-256-GCM with a random nonce. They reveal only the ID of their data key.
- The holders are the nodes with the role `voter` and the backup recipients. Workers hold no data key.
- When a holder is removed, a new data key is created and all secrets are re-encrypted (`tended`), so the former holder
  cannot read later writes.
- A new voter waits until a holder has wrapped the data key for it (`shared`). If no holder remains, as after a restore
  on other hosts, the encrypted data is lost.
"""

import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from functools import reduce
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from swarmlet.cluster.pki.envelope import KEY_BYTES, BadEnvelope, Envelope, decrypted, encrypted
from swarmlet.cluster.pki.node_key import NodeKey, wrap_for
from swarmlet.errors import SwarmletError
from swarmlet.model.identity import NodeRole, PublicKeys
from swarmlet.model.kinds import KINDS
from swarmlet.model.secrets import DATA_KEYS, RECIPIENTS, DataKey, DataKeyId, Sealed, SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, write

ID_BYTES = 8
SEALED_AT_ONCE = 16
"""Objects re-encrypted per transaction. A transaction is limited to 4 MiB, and a secret can take 175 KB."""
PURPOSE = "data key"
DataKeys = Mapping[DataKeyId, Versioned[DataKey]]


class SecretLost(SwarmletError):
    """A secret cannot be decrypted because its data key is not available."""

    def __init__(self) -> None:
        super().__init__(
            "it is sealed with a key that is not here, as after `cluster restore --without-secrets`: give it again"
        )


class NoDataKey(SwarmletError):
    """This node holds no data key, so it cannot encrypt or decrypt secrets."""

    def __init__(self) -> None:
        super().__init__("this node has no data key, so it seals and opens no secrets: ask a voter that has")


class _Holders(NamedTuple):
    nodes: tuple[PublicKeys, ...] = ()
    people: tuple[str, ...] = ()

    @property
    def names(self) -> set[str]:
        return {*(node.wrapping for node in self.nodes), *self.people}

    def given(self, stored: DataKey, key: bytes) -> DataKey:
        """Return the data key object with the key also wrapped for these holders."""
        lacking = (node for node in self.nodes if node.wrapping not in stored.for_nodes)
        for_nodes = {node.wrapping: b64encode(wrap_for(node, PURPOSE, key)).decode() for node in lacking}
        for_people = dict(stored.for_people)
        for recipient in set(self.people) - for_people.keys():
            from swarmlet.cluster.pki.age import wrap_for_person

            for_people[recipient] = wrap_for_person(recipient, key)
        return DataKey(
            id=stored.id,
            for_nodes=for_nodes | stored.for_nodes,
            for_people=for_people,
        )


class Vault:
    """Encrypts and decrypts stored secrets, and manages the cluster's data keys."""

    def __init__(self, own: NodeKey | None = None) -> None:
        """Create a vault with this node's key. Without one, it can use only data keys passed to `learn`."""
        self._own = own
        self._opened: dict[DataKeyId, bytes] = {}

    def open(self, state: ClusterState, sealed: Sealed) -> bytes:
        """Decrypt a stored ciphertext. Raises `SecretLost`."""
        key = self._open_key(state, sealed.by)
        if key is None:
            raise SecretLost
        return decrypted(key, sealed.text)

    def is_lost(self, state: ClusterState, sealed: Sealed) -> bool:
        """Return whether this vault lacks the data key for a ciphertext."""
        return self._open_key(state, sealed.by) is None

    def lost_keys(self, state: ClusterState) -> set[DataKeyId]:
        """Return the IDs of the data keys that no node can unwrap. This also works on a worker."""
        names = self._holders(state)._replace(people=()).names
        unheld = (id_ for id_, stored in _keys(state).items() if names.isdisjoint(stored.value.holders))
        return {id_ for id_ in unheld if self._open_key(state, id_) is None}

    def needs(self, state: ClusterState) -> Transaction | None:
        """Return a transaction that creates a data key if none is usable, otherwise None."""
        return None if self._usable(state) else self._new_key(state)

    def seal(self, state: ClusterState, secret: bytes) -> Sealed:
        """Encrypt a secret with the current data key."""
        id_ = self._usable(state)[0].id
        key = self._open_key(state, id_)
        assert key is not None
        return Sealed(by=id_, text=encrypted(key, secret))

    def sealing(self, state: ClusterState) -> tuple[Transaction, Callable[[bytes], Sealed]]:
        """Return a transaction to commit with new ciphertexts, and a function that encrypts them.

        The transaction creates a new data key if a former holder knows the current one. Otherwise it rewrites the
        current key, so that a concurrent deletion fails. Raises `NoDataKey`.
        """
        if not self.is_ready(state):
            raise NoDataKey
        usable, holders = self._usable(state), self._holders(state)
        if usable and usable[0].holders <= holders.names:
            stored, key = usable[0], self._opened[usable[0].id]
        else:
            stored, key = _fresh()
        step = write(holders.given(stored, key), _keys(state).get(stored.id))
        return step, lambda secret: Sealed(by=stored.id, text=encrypted(key, secret))

    def envelope(self, state: ClusterState, value: SecretValue) -> Envelope:
        """Decrypt a stored secret's value key and return its envelope. Raises `SecretLost`."""
        return Envelope(value.text, self.open(state, value.value_key))

    def public_keys(self, state: ClusterState) -> list[str]:
        """Return the voters' wrapping keys. Clients wrap for all of them, since any voter may store the value."""
        return [node.wrapping for node in self._holders(state).nodes]

    def received(self, secret: str, text: str, keys: Mapping[str, str]) -> Envelope:
        """Unwrap a secret that a client encrypted for `public_keys`. Raises `BadEnvelope`."""
        if self._own is not None and (wrapped := keys.get(self._own.public.wrapping)) is not None:
            return Envelope.unwrapped(text, wrapped, self._own.wrapping, secret)
        raise BadEnvelope(f"the value of {secret} is not sealed for this node: try again")

    def learn(self, id_: DataKeyId, key: bytes) -> None:
        """Add a data key that was unwrapped elsewhere, such as with an age identity."""
        self._opened[id_] = key

    def handed_to(
        self, state: ClusterState, nodes: tuple[PublicKeys, ...] = (), people: tuple[str, ...] = ()
    ) -> Transaction | None:
        """Build a transaction that wraps the data keys for the given nodes and age recipients, if needed."""
        return self._given_to(state, _Holders(nodes=nodes, people=people))

    def first(self, secret: bytes) -> tuple[DataKey, Sealed]:
        """Create a data key held only by this node, and return it with a secret encrypted under it."""
        assert self._own is not None
        data_key = self._made(_Holders(nodes=(self._own.public,)))
        return data_key, Sealed(by=data_key.id, text=encrypted(self._opened[data_key.id], secret))

    def is_holder(self, state: ClusterState) -> bool:
        """Return whether this node is entitled to the data keys. Workers are not."""
        return self._own is not None and self._own.public in self._holders(state).nodes

    def is_waiting(self, state: ClusterState) -> bool:
        """Return whether another voter holds a data key that this node has not yet received."""
        voters = {node.wrapping for node in self._holders(state).nodes}
        unavailable = (stored.value for id_, stored in _keys(state).items() if self._open_key(state, id_) is None)
        return any(not voters.isdisjoint(data_key.for_nodes) for data_key in unavailable)

    def is_ready(self, state: ClusterState) -> bool:
        """Return whether this node can decrypt everything that any voter can."""
        return self.is_holder(state) and not self.is_waiting(state)

    def shared(self, state: ClusterState, *joining: PublicKeys) -> Transaction | None:
        """Build a transaction that wraps the data keys for voters that lack them, if any.

        `joining` nodes become voters in the same transaction.
        """
        return self.handed_to(state, (*self._holders(state).nodes, *joining))

    def tended(self, state: ClusterState) -> Transaction | None:
        """Return the leader's next data key maintenance step (rotate, wrap, re-encrypt or delete), or None."""
        keys, usable, holders = _keys(state), self._usable(state), self._holders(state)
        if not keys or not self.is_holder(state) or (not usable and self.is_waiting(state)):
            return None
        if not usable or not usable[0].holders <= holders.names:
            return self._new_key(state)
        if given := self._given_to(state, holders):
            return given
        return self._without_others(state, usable[0].id) if len(keys) > 1 else None

    def _without_others(self, state: ClusterState, current: DataKeyId) -> Transaction | None:
        """Re-encrypt a batch of secrets with the current key, or delete old keys that are no longer used."""
        others = [entry for entry in all_sealed(state) if entry.sealed.by != current]
        readable = (entry for entry in others if not self.is_lost(state, entry.sealed))
        steps = [
            entry.stored.changed(**{entry.field: self.seal(state, self.open(state, entry.sealed))})
            for entry in islice(readable, SEALED_AT_ONCE)
        ]
        if not steps:
            used = {current, *(entry.sealed.by for entry in others)}
            steps = [entry.deleted() for id_, entry in _keys(state).items() if id_ not in used]
        return replace(reduce(Transaction.plus, steps), reason="seal secrets anew") if steps else None

    # Data keys

    def _holders(self, state: ClusterState) -> _Holders:
        identities = (stored.value for stored in state.identities.values())
        voters = tuple(
            identity.keys for identity in identities if identity.role is NodeRole.VOTER and not identity.is_removed
        )
        return _Holders(voters, recipients_of(state))

    def _usable(self, state: ClusterState) -> list[DataKey]:
        """Return the data keys that this vault can unwrap, with those unknown to former holders first."""
        available = [stored.value for id_, stored in _keys(state).items() if self._open_key(state, id_) is not None]
        names = self._holders(state).names
        return sorted(available, key=lambda data_key: (not data_key.holders <= names, data_key.id))

    def _new_key(self, state: ClusterState) -> Transaction:
        if not self.is_holder(state):
            raise NoDataKey
        return write(self._made(self._holders(state)), None, "make a data key")

    def _made(self, holders: _Holders) -> DataKey:
        stored, key = _fresh()
        self._opened[stored.id] = key
        return holders.given(stored, key)

    def _given_to(self, state: ClusterState, holders: _Holders) -> Transaction | None:
        steps = [
            write(
                holders.given(data_key, self._opened[data_key.id]),
                _keys(state)[data_key.id],
                "wrap the data key for all holders",
            )
            for data_key in self._usable(state)
            if not holders.names <= data_key.holders
        ]
        return reduce(Transaction.plus, steps) if steps else None

    def _open_key(self, state: ClusterState, id_: DataKeyId) -> bytes | None:
        stored = _keys(state).get(id_)
        if stored is not None and id_ not in self._opened and (key := self._unwrapped(stored.value)) is not None:
            self._opened[id_] = key
        return self._opened.get(id_)

    def _unwrapped(self, stored: DataKey) -> bytes | None:
        if self._own is not None and (wrapped := stored.for_nodes.get(self._own.public.wrapping)):
            return self._own.unwrap(PURPOSE, b64decode(wrapped))
        return None


def recipients_of(state: ClusterState) -> tuple[str, ...]:
    """Return the age recipients that can decrypt backups."""
    return tuple(name for stored in state.tables[RECIPIENTS].objects.values() for name in stored.value.recipients)


def _fresh() -> tuple[DataKey, bytes]:
    return DataKey(id=DataKeyId(secrets.token_hex(ID_BYTES))), secrets.token_bytes(KEY_BYTES)


def _keys(state: ClusterState) -> DataKeys:
    return state.tables[DATA_KEYS].objects


class SealedField(NamedTuple):
    """An encrypted field of a stored object."""

    stored: Versioned[Any]
    field: str
    sealed: Sealed


def all_sealed(state: ClusterState) -> Iterator[SealedField]:
    """Yield every field in the cluster state that is encrypted with a data key."""
    for kind in KINDS.values():
        for stored in state.tables[kind.prefix].objects.values() if kind.sealed else ():
            yield SealedField(stored, kind.sealed, getattr(stored.value, kind.sealed))
