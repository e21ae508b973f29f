"""Secrets in the log: encrypted under a data key, which is wrapped for each of its holders.

Rules:
- AES-256-GCM, with a random nonce before each text. Sealed texts name their data key, and say nothing else.
- The holders are the nodes with the role `voter`, and the recipients of backups. A worker holds no data key.
- When a holder has gone, a new data key is made and all secrets are sealed anew (`tended`). Whoever has that holder's
  key reads nothing that is written from then on.
- A new voter waits until any holder has wrapped the data key for it (`shared`). Where no holder is left, since the log
  was restored elsewhere, what is sealed is lost.

Decision records 0133 and 0177.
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
"""Objects in one transaction, which has 4 MiB at most; a secret's value may have 175 KB."""
PURPOSE = "data key"
DataKeys = Mapping[DataKeyId, Versioned[DataKey]]


class SecretLost(SwarmletError):
    """It was sealed when the cluster had other keys."""

    def __init__(self) -> None:
        super().__init__(
            "it is sealed with a key that is not here, as after `cluster restore --without-secrets`: give it again"
        )


class NoDataKey(SwarmletError):
    def __init__(self) -> None:
        super().__init__("this node has no data key, so it seals and opens no secrets: ask a voter that has")


class _Holders(NamedTuple):
    nodes: tuple[PublicKeys, ...] = ()
    people: tuple[str, ...] = ()

    @property
    def names(self) -> set[str]:
        return {*(each.wrapping for each in self.nodes), *self.people}

    def given(self, stored: DataKey, key: bytes) -> DataKey:
        """The data key, wrapped for these holders too."""
        lacking = (each for each in self.nodes if each.wrapping not in stored.for_nodes)
        for_nodes = {each.wrapping: b64encode(wrap_for(each, PURPOSE, key)).decode() for each in lacking}
        for_people = dict(stored.for_people)
        for each in set(self.people) - for_people.keys():
            from swarmlet.cluster.pki.age import wrap_for_person

            for_people[each] = wrap_for_person(each, key)
        return DataKey(
            id=stored.id,
            for_nodes=for_nodes | stored.for_nodes,
            for_people=for_people,
        )


class Vault:
    def __init__(self, own: NodeKey | None = None) -> None:
        """`own`: this node's key. Without it the vault opens only data keys passed to `learn`."""
        self._own = own
        self._opened: dict[DataKeyId, bytes] = {}

    def open(self, state: ClusterState, sealed: Sealed) -> bytes:
        """Raises `SecretLost`."""
        key = self._open_key(state, sealed.by)
        if key is None:
            raise SecretLost
        return decrypted(key, sealed.text)

    def is_lost(self, state: ClusterState, sealed: Sealed) -> bool:
        return self._open_key(state, sealed.by) is None

    def lost_keys(self, state: ClusterState) -> set[DataKeyId]:
        """The data keys that no node opens. A worker can tell that, too."""
        names = self._holders(state)._replace(people=()).names
        unheld = (id_ for id_, each in _keys(state).items() if names.isdisjoint(each.value.holders))
        return {id_ for id_ in unheld if self._open_key(state, id_) is None}

    def needs(self, state: ClusterState) -> Transaction | None:
        """What is to be committed before anything can be sealed; mostly nothing."""
        return None if self._usable(state) else self._new_key(state)

    def seal(self, state: ClusterState, secret: bytes) -> Sealed:
        id_ = self._usable(state)[0].id
        key = self._open_key(state, id_)
        assert key is not None
        return Sealed(by=id_, text=encrypted(key, secret))

    def sealing(self, state: ClusterState) -> tuple[Transaction, Callable[[bytes], Sealed]]:
        """How to seal, and what to commit together with what is sealed so. Raises `NoDataKey`.

        That is a new data key where a former holder knows the present one. Else the present one is written again, so
        that a leader which is deleting it fails.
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
        """Raises `SecretLost`."""
        return Envelope(value.text, self.open(state, value.value_key))

    def public_keys(self, state: ClusterState) -> list[str]:
        """A client wraps a value's key for each of them: any holder may be the one that stores it."""
        return [each.wrapping for each in self._holders(state).nodes]

    def received(self, secret: str, text: str, keys: Mapping[str, str]) -> Envelope:
        """What a client sealed for `public_keys`. Raises `BadEnvelope`."""
        if self._own is not None and (wrapped := keys.get(self._own.public.wrapping)) is not None:
            return Envelope.unwrapped(text, wrapped, self._own.wrapping, secret)
        raise BadEnvelope(f"the value of {secret} is not sealed for this node: try again")

    def learn(self, id_: DataKeyId, key: bytes) -> None:
        """A data key that a person has unwrapped."""
        self._opened[id_] = key

    def handed_to(
        self, state: ClusterState, nodes: tuple[PublicKeys, ...] = (), people: tuple[str, ...] = ()
    ) -> Transaction | None:
        """Wraps the data keys for these, whoever the holders are."""
        return self._given_to(state, _Holders(nodes=nodes, people=people))

    def first(self, secret: bytes) -> tuple[DataKey, Sealed]:
        """For a cluster that this node founds: its data key, to be stored, and a secret that is sealed with it."""
        assert self._own is not None
        made = self._made(_Holders(nodes=(self._own.public,)))
        return made, Sealed(by=made.id, text=encrypted(self._opened[made.id], secret))

    def is_holder(self, state: ClusterState) -> bool:
        """Whether this node is meant to open secrets; a worker is not."""
        return self._own is not None and self._own.public in self._holders(state).nodes

    def is_waiting(self, state: ClusterState) -> bool:
        """Whether another voter opens a data key that this node does not: what that key seals is not lost."""
        voters = {each.wrapping for each in self._holders(state).nodes}
        closed = (each.value for id_, each in _keys(state).items() if self._open_key(state, id_) is None)
        return any(not voters.isdisjoint(each.for_nodes) for each in closed)

    def is_ready(self, state: ClusterState) -> bool:
        """Whether this node opens all that anybody in the cluster does."""
        return self.is_holder(state) and not self.is_waiting(state)

    def shared(self, state: ClusterState, *joining: PublicKeys) -> Transaction | None:
        """Wraps the data keys for voters that lack them; `joining` become voters in the same transaction."""
        return self.handed_to(state, (*self._holders(state).nodes, *joining))

    def tended(self, state: ClusterState) -> Transaction | None:
        """For the leader: the next change that follows from who the holders are; None where all is as it should be."""
        keys, usable, holders = _keys(state), self._usable(state), self._holders(state)
        if not keys or not self.is_holder(state) or (not usable and self.is_waiting(state)):
            return None
        if not usable or not usable[0].holders <= holders.names:
            return self._new_key(state)
        if given := self._given_to(state, holders):
            return given
        return self._without_others(state, usable[0].id) if len(keys) > 1 else None

    def _without_others(self, state: ClusterState, current: DataKeyId) -> Transaction | None:
        """Seal anew what another data key seals, and then delete those that seal nothing."""
        others = [each for each in all_sealed(state) if each.sealed.by != current]
        readable = (each for each in others if not self.is_lost(state, each.sealed))
        steps = [
            each.stored.changed(**{each.field: self.seal(state, self.open(state, each.sealed))})
            for each in islice(readable, SEALED_AT_ONCE)
        ]
        if not steps:
            used = {current, *(each.sealed.by for each in others)}
            steps = [each.deleted() for id_, each in _keys(state).items() if id_ not in used]
        return replace(reduce(Transaction.plus, steps), reason="seal secrets anew") if steps else None

    # Data keys

    def _holders(self, state: ClusterState) -> _Holders:
        known = (each.value for each in state.identities.values())
        voters = tuple(each.keys for each in known if each.role is NodeRole.VOTER and not each.is_removed)
        return _Holders(voters, recipients_of(state))

    def _usable(self, state: ClusterState) -> list[DataKey]:
        """The one to seal with first: none but today's holders open it."""
        found = [each.value for id_, each in _keys(state).items() if self._open_key(state, id_) is not None]
        names = self._holders(state).names
        return sorted(found, key=lambda each: (not each.holders <= names, each.id))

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
                holders.given(each, self._opened[each.id]), _keys(state)[each.id], "wrap the data key for all holders"
            )
            for each in self._usable(state)
            if not holders.names <= each.holders
        ]
        return reduce(Transaction.plus, steps) if steps else None

    def _open_key(self, state: ClusterState, id_: DataKeyId) -> bytes | None:
        found = _keys(state).get(id_)
        if found is not None and id_ not in self._opened and (key := self._unwrapped(found.value)) is not None:
            self._opened[id_] = key
        return self._opened.get(id_)

    def _unwrapped(self, stored: DataKey) -> bytes | None:
        if self._own is not None and (wrapped := stored.for_nodes.get(self._own.public.wrapping)):
            return self._own.unwrap(PURPOSE, b64decode(wrapped))
        return None


def recipients_of(state: ClusterState) -> tuple[str, ...]:
    return tuple(name for each in state.tables[RECIPIENTS].objects.values() for name in each.value.recipients)


def _fresh() -> tuple[DataKey, bytes]:
    return DataKey(id=DataKeyId(secrets.token_hex(ID_BYTES))), secrets.token_bytes(KEY_BYTES)


def _keys(state: ClusterState) -> DataKeys:
    return state.tables[DATA_KEYS].objects


class SealedField(NamedTuple):
    stored: Versioned[Any]
    field: str
    sealed: Sealed


def all_sealed(state: ClusterState) -> Iterator[SealedField]:
    for kind in KINDS.values():
        for stored in state.tables[kind.prefix].objects.values() if kind.sealed else ():
            yield SealedField(stored, kind.sealed, getattr(stored.value, kind.sealed))
