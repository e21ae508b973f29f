"""Makes a node encrypt the `EncryptedText` fields (`model.texts`) in all its writes, and decrypt them when it reads."""

from functools import partial

from swarmlet.cluster.pki.text_keys import StateKeyring, TransactionTexts
from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.encryption.templates import ensure_state_key


def enable_text_encryption(consensus: Consensus, vault: Vault) -> None:
    """Install the hooks that decrypt the node's copy of the store and encrypt its transactions.

    Call this before anything reads or writes.
    """
    consensus.replica.state.use_text_keys(partial(StateKeyring.load, vault))
    consensus.encrypt_texts = partial(_encrypt_texts, consensus, vault)


async def _encrypt_texts(consensus: Consensus, vault: Vault, transaction: Transaction) -> Transaction:
    """Return the transaction with its sensitive fields encrypted. Raises `NoDataKey` if this node has no key yet."""
    texts = TransactionTexts(transaction)
    if texts.needs_key:
        # A voter that has not received the key yet reads placeholders instead of encrypted fields. If it wrote such an
        # object back, the placeholders would replace the real values.
        if not vault.is_ready(consensus.replica.state):
            raise NoDataKey
        await ensure_state_key(consensus, vault)
    return texts.encrypt(consensus.replica.state.text_keys)
