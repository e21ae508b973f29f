"""Encryption of secrets at rest, with a data key that is wrapped for each of its holders.

- Ciphertexts use AES-256-GCM with a random nonce. They reveal only the ID of their data key.
- The holders are the nodes with the role `voter` and the backup recipients. Workers hold no data key.
- When a holder is removed, a new data key is created and all secrets are re-encrypted (`plan_key_maintenance`), so the
  former holder cannot read later writes.
- A new voter waits until a holder has wrapped the data key for it (`plan_data_key_sharing`). If no holder remains, as
  after a restore on other hosts, the encrypted data is lost.
"""

import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from functools import reduce
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from swarmlet.cluster.pki.envelope import KEY_BYTES, BadEnvelope, SecretEnvelope, aes_gcm_decrypt, aes_gcm_encrypt
from swarmlet.cluster.pki.node_key import NodeKey, wrap_for_node
from swarmlet.errors import SwarmletError
from swarmlet.model.identity import NodeRole, PublicKeys
from swarmlet.model.kinds import KINDS
from swarmlet.model.secrets import DATA_KEYS, RECIPIENTS, Ciphertext, DataKey, DataKeyId, SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write

ID_BYTES = 8
REENCRYPT_BATCH_SIZE = 16
"""Objects re-encrypted per transaction. A transaction is limited to 4 MiB, and a secret can take 175 KB."""
PURPOSE = "data key"
DataKeys = Mapping[DataKeyId, Versioned[DataKey]]


class SecretUndecryptable(SwarmletError):
    """A secret cannot be decrypted because its data key is not available."""

    def __init__(self) -> None:
        super().__init__(
            "its encryption key is unavailable, as after `cluster restore --without-secrets`: set the value again"
        )


class NoDataKey(SwarmletError):
    """This node holds no data key, so it cannot encrypt or decrypt secrets."""

    def __init__(self) -> None:
        super().__init__("this node has no data key, so it can't encrypt or decrypt secrets: use a voter that has one")


class _Holders(NamedTuple):
    """The parties for whom a data key is wrapped (encrypted), so that they can use it: voters and backup recipients."""

    nodes: tuple[PublicKeys, ...] = ()
    people: tuple[str, ...] = ()
    """The age public keys of the backup recipients."""

    @property
    def public_keys(self) -> set[str]:
        """The holders' public keys, in the form in which `DataKey.holders` lists them."""
        return {*(node.wrapping for node in self.nodes), *self.people}

    def wrap_key(self, stored: DataKey, key: bytes) -> DataKey:
        """Return the data key object with the key also wrapped for these holders."""
        nodes_without_key = (node for node in self.nodes if node.wrapping not in stored.for_nodes)
        for_nodes = {node.wrapping: b64encode(wrap_for_node(node, PURPOSE, key)).decode() for node in nodes_without_key}
        for_recipients = dict(stored.for_recipients)
        for recipient in set(self.people) - for_recipients.keys():
            from swarmlet.cluster.pki.age import wrap_for_age_recipient

            for_recipients[recipient] = wrap_for_age_recipient(recipient, key)
        return DataKey(
            id=stored.id,
            for_nodes=for_nodes | stored.for_nodes,
            for_recipients=for_recipients,
        )


class Vault:
    """Encrypts and decrypts stored secrets, and manages the cluster's data keys."""

    # Optional: a backup is read without a node. A missing key makes decryption fail, and skips no check.
    def __init__(self, node_key: NodeKey | None = None) -> None:
        """Create a vault with this node's key. Without one, it can use only data keys passed to `add_data_key`."""
        self._node_key = node_key
        self._plaintext_keys: dict[DataKeyId, bytes] = {}

    def decrypt(self, state: ClusterState, ciphertext: Ciphertext) -> bytes:
        """Decrypt a stored ciphertext. Raises `SecretUndecryptable`."""
        key = self._get_key(state, ciphertext.by)
        if key is None:
            raise SecretUndecryptable
        return aes_gcm_decrypt(key, ciphertext.text)

    def is_data_key_missing(self, state: ClusterState, ciphertext: Ciphertext) -> bool:
        """Return whether this vault lacks the data key for a ciphertext."""
        return self._get_key(state, ciphertext.by) is None

    def find_lost_data_keys(self, state: ClusterState) -> set[DataKeyId]:
        """Return the IDs of the data keys that no node can unwrap. This also works on a worker."""
        voter_keys = {node.wrapping for node in _current_holders(state).nodes}
        keys_without_holder = (
            id_ for id_, stored in _stored_data_keys(state).items() if voter_keys.isdisjoint(stored.value.holders)
        )
        return {id_ for id_ in keys_without_holder if self._get_key(state, id_) is None}

    def plan_missing_data_key(self, state: ClusterState) -> Transaction | None:
        """Return a transaction that creates a data key if none is usable, otherwise None."""
        return None if self._usable_keys(state) else self._plan_new_data_key(state)

    def encrypt(self, state: ClusterState, secret: bytes) -> Ciphertext:
        """Encrypt a secret with the current data key."""
        id_ = self._usable_keys(state)[0].id
        key = self._get_key(state, id_)
        assert key is not None
        return Ciphertext(by=id_, text=aes_gcm_encrypt(key, secret))

    def prepare_encryption(self, state: ClusterState) -> tuple[Transaction, Callable[[bytes], Ciphertext]]:
        """Return a transaction to commit with new ciphertexts, and a function that encrypts them.

        The transaction creates a new data key if a former voter or backup recipient knows the current key. Otherwise it
        stores the current key again, so that the commit fails if that key is deleted meanwhile. Raises `NoDataKey`.
        """
        if not self.is_ready(state):
            raise NoDataKey
        usable_keys = self._usable_keys(state)
        holders = _current_holders(state)
        # The first usable key is the current one. Reuse it if it was only ever wrapped for current holders.
        if usable_keys and usable_keys[0].holders.issubset(holders.public_keys):
            stored = usable_keys[0]
            key = self._plaintext_keys[stored.id]
        else:
            stored, key = _generate_data_key()
        key_write = build_write(holders.wrap_key(stored, key), _stored_data_keys(state).get(stored.id))
        return key_write, lambda secret: Ciphertext(by=stored.id, text=aes_gcm_encrypt(key, secret))

    def load_envelope(self, state: ClusterState, value: SecretValue) -> SecretEnvelope:
        """Decrypt a stored secret's value key and return its envelope. Raises `SecretUndecryptable`."""
        return SecretEnvelope(value.text, self.decrypt(state, value.value_key))

    def voter_wrapping_keys(self, state: ClusterState) -> list[str]:
        """Return the voters' wrapping keys. Clients wrap for all of them, since any voter may store the value."""
        return [node.wrapping for node in _current_holders(state).nodes]

    def unwrap_client_secret(self, secret: str, text: str, keys: Mapping[str, str]) -> SecretEnvelope:
        """Unwrap a secret that a client encrypted for `voter_wrapping_keys`. Raises `BadEnvelope`."""
        if self._node_key is not None and (wrapped := keys.get(self._node_key.public.wrapping)) is not None:
            return SecretEnvelope.from_wrapped_key(text, wrapped, self._node_key.wrapping, secret)
        raise BadEnvelope(f"the value of {secret} is not encrypted for this node: try again")

    def add_data_key(self, id_: DataKeyId, key: bytes) -> None:
        """Add a data key that was unwrapped elsewhere, such as with an age identity."""
        self._plaintext_keys[id_] = key

    def export_data_keys(self, state: ClusterState) -> dict[str, str]:
        """Return the data keys that this vault can unwrap, in plaintext hex by ID."""
        hex_keys: dict[str, str] = {}
        for key_id in _stored_data_keys(state):
            key = self._get_key(state, key_id)
            if key is not None:
                hex_keys[key_id] = key.hex()
        return hex_keys

    def wrap_data_keys_for(
        self, state: ClusterState, nodes: tuple[PublicKeys, ...] = (), people: tuple[str, ...] = ()
    ) -> Transaction | None:
        """Build a transaction that wraps the data keys for the given nodes and age recipients, if needed."""
        return self._wrap_for_holders(state, _Holders(nodes=nodes, people=people))

    def encrypt_with_new_data_key(self, secret: bytes) -> tuple[DataKey, Ciphertext]:
        """Create a data key held only by this node, and return it with a secret encrypted under it."""
        assert self._node_key is not None
        data_key = self._generate_key(_Holders(nodes=(self._node_key.public,)))
        return data_key, Ciphertext(by=data_key.id, text=aes_gcm_encrypt(self._plaintext_keys[data_key.id], secret))

    def is_data_key_holder(self, state: ClusterState) -> bool:
        """Return whether this node is entitled to the data keys. Workers are not."""
        return self._node_key is not None and self._node_key.public in _current_holders(state).nodes

    def is_awaiting_data_key(self, state: ClusterState) -> bool:
        """Return whether another voter holds a data key that this node has not yet received."""
        voter_public_keys = {node.wrapping for node in _current_holders(state).nodes}
        unavailable = (
            stored.value for id_, stored in _stored_data_keys(state).items() if self._get_key(state, id_) is None
        )
        # `for_nodes` is keyed by the public keys of the nodes that can unwrap a data key.
        return any(voter_public_keys.intersection(data_key.for_nodes) for data_key in unavailable)

    def is_ready(self, state: ClusterState) -> bool:
        """Return whether this node is a voter and has received every data key that the other voters hold."""
        return self.is_data_key_holder(state) and not self.is_awaiting_data_key(state)

    def plan_data_key_sharing(self, state: ClusterState, *joining: PublicKeys) -> Transaction | None:
        """Build a transaction that wraps the data keys for voters that lack them, if any.

        `joining` nodes become voters in the same transaction.
        """
        return self.wrap_data_keys_for(state, (*_current_holders(state).nodes, *joining))

    def plan_key_maintenance(self, state: ClusterState) -> Transaction | None:
        """Return the leader's next data key maintenance step (rotate, wrap, re-encrypt or delete), or None."""
        keys = _stored_data_keys(state)
        usable_keys = self._usable_keys(state)
        holders = _current_holders(state)
        if not keys or not self.is_data_key_holder(state):
            return None
        if not usable_keys and self.is_awaiting_data_key(state):
            return None  # another voter has the key, and has yet to share it with this node

        # The first usable key is the current one. Create a new key if there is none, or if the current key is known to
        # a party that is no longer a voter or backup recipient.
        if not usable_keys or not usable_keys[0].holders.issubset(holders.public_keys):
            return self._plan_new_data_key(state)

        # Otherwise share the keys with new holders, and then phase out all keys but the current one.
        if wrapping := self._wrap_for_holders(state, holders):
            return wrapping
        return self._retire_old_keys(state, usable_keys[0].id) if len(keys) > 1 else None

    def _retire_old_keys(self, state: ClusterState, current: DataKeyId) -> Transaction | None:
        """Re-encrypt a batch of secrets with the current key, or delete old keys that are no longer used."""
        outdated = [entry for entry in iter_encrypted_fields(state) if entry.ciphertext.by != current]
        readable = (entry for entry in outdated if not self.is_data_key_missing(state, entry.ciphertext))
        transactions = []
        for entry in islice(readable, REENCRYPT_BATCH_SIZE):
            ciphertext = self.encrypt(state, self.decrypt(state, entry.ciphertext))
            transactions.append(entry.stored.build_update(**{entry.field: ciphertext}))

        if not transactions:
            # Nothing is left to re-encrypt, so delete the unused keys. An old key that this vault cannot unwrap is kept
            # as long as any field is encrypted with it.
            used_key_ids = {current, *(entry.ciphertext.by for entry in outdated)}
            transactions = [
                stored.build_delete()
                for key_id, stored in _stored_data_keys(state).items()
                if key_id not in used_key_ids
            ]
        if not transactions:
            return None
        return replace(reduce(Transaction.merge, transactions), reason="re-encrypt secrets")

    # Data keys

    def _usable_keys(self, state: ClusterState) -> list[DataKey]:
        """Return the data keys that this vault can unwrap, best first: keys that no former holder knows come first."""
        available = [
            stored.value for id_, stored in _stored_data_keys(state).items() if self._get_key(state, id_) is not None
        ]
        public_keys = _current_holders(state).public_keys
        exposed_ids = {data_key.id for data_key in available if not data_key.holders.issubset(public_keys)}
        return sorted(available, key=lambda data_key: (data_key.id in exposed_ids, data_key.id))

    def _plan_new_data_key(self, state: ClusterState) -> Transaction:
        """Build the transaction that stores a new data key, wrapped for all current holders. Raises `NoDataKey`."""
        if not self.is_data_key_holder(state):
            raise NoDataKey
        return build_write(self._generate_key(_current_holders(state)), None, "create a data key")

    def _generate_key(self, holders: _Holders) -> DataKey:
        """Generate a data key, cache its plaintext, and return the record in which it is wrapped for `holders`."""
        stored, key = _generate_data_key()
        self._plaintext_keys[stored.id] = key
        return holders.wrap_key(stored, key)

    def _wrap_for_holders(self, state: ClusterState, holders: _Holders) -> Transaction | None:
        """Build the transaction that wraps each usable data key for the holders that lack it, or return None."""
        transactions = []
        for data_key in self._usable_keys(state):
            holders_without_key = holders.public_keys - data_key.holders
            if holders_without_key:
                wrapped = holders.wrap_key(data_key, self._plaintext_keys[data_key.id])
                transactions.append(
                    build_write(wrapped, _stored_data_keys(state)[data_key.id], "wrap the data key for all holders")
                )
        return reduce(Transaction.merge, transactions) if transactions else None

    def _get_key(self, state: ClusterState, id_: DataKeyId) -> bytes | None:
        """Return a data key's plaintext, which is cached after the first use, or None if it cannot be unwrapped."""
        stored = _stored_data_keys(state).get(id_)
        if stored is not None and id_ not in self._plaintext_keys:
            key = self._unwrap_key(stored.value)
            if key is not None:
                self._plaintext_keys[id_] = key
        return self._plaintext_keys.get(id_)

    def _unwrap_key(self, stored: DataKey) -> bytes | None:
        """Decrypt a data key with this node's private key, or return None if it is not wrapped for this node."""
        if self._node_key is not None and (wrapped := stored.for_nodes.get(self._node_key.public.wrapping)):
            return self._node_key.unwrap(PURPOSE, b64decode(wrapped))
        return None


def get_backup_recipients(state: ClusterState) -> tuple[str, ...]:
    """Return the age recipients that can decrypt backups."""
    recipients: list[str] = []
    for stored in state.tables[RECIPIENTS].objects.values():
        recipients += stored.value.recipients
    return tuple(recipients)


def _current_holders(state: ClusterState) -> _Holders:
    """Return the parties that are entitled to the data keys now: the voters and the backup recipients."""
    identities = (stored.value for stored in state.identities.values())
    voters = tuple(
        identity.keys for identity in identities if identity.role is NodeRole.VOTER and not identity.is_removed
    )
    return _Holders(voters, get_backup_recipients(state))


def _generate_data_key() -> tuple[DataKey, bytes]:
    return DataKey(id=DataKeyId(secrets.token_hex(ID_BYTES))), secrets.token_bytes(KEY_BYTES)


def _stored_data_keys(state: ClusterState) -> DataKeys:
    return state.tables[DATA_KEYS].objects


def has_former_holder(state: ClusterState, ciphertext: Ciphertext) -> bool:
    """Return whether a former voter or backup recipient knows the data key of a ciphertext."""
    stored = _stored_data_keys(state).get(ciphertext.by)
    return stored is not None and not stored.value.holders.issubset(_current_holders(state).public_keys)


class EncryptedField(NamedTuple):
    """An encrypted field of a stored object."""

    stored: Versioned[Any]
    field: str
    ciphertext: Ciphertext


def iter_encrypted_fields(state: ClusterState) -> Iterator[EncryptedField]:
    """Yield every field in the cluster state that is encrypted with a data key."""
    for kind in KINDS.values():
        field_name = kind.encrypted
        if not field_name:
            continue  # objects of this kind have no encrypted field
        for stored in state.tables[kind.prefix].objects.values():
            if (ciphertext := getattr(stored.value, field_name)) is not None:
                yield EncryptedField(stored, field_name, ciphertext)
