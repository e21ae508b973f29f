"""Decrypt the texts that a clone's record has from its parent's specs (`model.encrypted_fields`)."""

from functools import partial

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.clones import Clone
from swarmlet.model.encrypted_fields import decrypt_texts
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.templates import decrypt_text


def decrypt_restrictions(state: ClusterState, vault: Vault, clone: Clone) -> Clone:
    """Return a record whose restrictions can be compared with decrypted specs. It must never be stored."""
    restrictions = decrypt_texts(clone.restrictions, clone.parent, partial(decrypt_text, state, vault))
    return clone.model_copy(update={"restrictions": restrictions})
