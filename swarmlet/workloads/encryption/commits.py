"""Encrypts the `EncryptedText` fields (`model.texts`) in all of a node's writes."""

from swarmlet.cluster.pki.text_keys import TransactionTexts
from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.encryption.templates import ensure_state_key


async def encrypt_texts(vault: Vault, consensus: Consensus, transaction: Transaction) -> Transaction:
    """Return the transaction with its sensitive fields encrypted. Raises `NoDataKey` if this node has no key yet."""
    texts = TransactionTexts(transaction)
    if texts.needs_key:
        # A voter that has not received the key yet reads placeholders instead of encrypted fields. If it wrote such an
        # object back, the placeholders would replace the real values.
        if not vault.is_ready(consensus.replica.state):
            raise NoDataKey
        await ensure_state_key(consensus, vault)
    return texts.encrypt(consensus.replica.state.text_keys)
