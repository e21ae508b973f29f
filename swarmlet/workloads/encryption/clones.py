"""Encrypt and decrypt the sensitive strings, such as password hashes, that a clone's record copies from its parent.

A ciphertext is bound to one stack (`model.encrypted_fields`), so the clone needs its own ciphertext of each string.
"""

from functools import partial

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.clones import Clone
from swarmlet.model.encrypted_fields import convert_sensitive_texts, decrypt_texts
from swarmlet.model.secrets import StateKey
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.templates import build_text_encryptor, decrypt_text


def reencrypt_restrictions(state: ClusterState, vault: Vault, key: StateKey | None, clone: Clone) -> Clone:
    """Return a new clone's record with the parent's sensitive strings encrypted for the clone instead.

    Without a key, as in a dry run, they stay plaintext.
    """
    decrypted = decrypt_texts(clone.restrictions, clone.parent, partial(decrypt_text, state, vault))
    restrictions = convert_sensitive_texts(decrypted, build_text_encryptor(state, vault, key, clone.name))
    return clone.model_copy(update={"restrictions": restrictions})


def decrypt_restrictions(state: ClusterState, vault: Vault, clone: Clone) -> Clone:
    """Return a record whose restrictions can be compared with decrypted specs. It must never be stored."""
    restrictions = decrypt_texts(clone.restrictions, clone.name, partial(decrypt_text, state, vault))
    return clone.model_copy(update={"restrictions": restrictions})
