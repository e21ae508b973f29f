"""Encrypts the declared texts (`model.texts`) of all of a node's writes."""

from swarmlet.cluster.pki.text_keys import TransactionTexts
from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.encryption.templates import ensure_state_key


async def encrypt_texts(vault: Vault, consensus: Consensus, transaction: Transaction) -> Transaction:
    """Return the stored form of a transaction. Raises `NoDataKey` if this node still waits for a key."""
    texts = TransactionTexts(transaction)
    if texts.needs_key:
        # A voter that still waits for a key has read placeholders, and must not write them over the texts.
        if not vault.is_ready(consensus.replica.state):
            raise NoDataKey
        await ensure_state_key(consensus, vault)
    return texts.encrypt(consensus.replica.state.text_keys)
