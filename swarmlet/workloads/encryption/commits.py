"""Makes a node encrypt the declared texts (`model.texts`) of all its writes, and decrypt them in its replica."""

from functools import partial

from swarmlet.cluster.pki.text_keys import StateKeyring, TransactionTexts
from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.encryption.templates import ensure_state_key


def enable_text_encryption(consensus: Consensus, vault: Vault) -> None:
    """Connect a node's keys to its replica and to its writes. Call this before anything reads or writes."""
    consensus.replica.state.use_text_keys(partial(StateKeyring.load, vault))
    consensus.encrypt_texts = partial(_encrypt_texts, consensus, vault)


async def _encrypt_texts(consensus: Consensus, vault: Vault, transaction: Transaction) -> Transaction:
    texts = TransactionTexts(transaction)
    if texts.needs_key:
        # A voter that still waits for a key has read placeholders, and must not write them over the texts.
        if not vault.is_ready(consensus.replica.state):
            raise NoDataKey
        await ensure_state_key(consensus, vault)
    return texts.encrypt(consensus.replica.state.text_keys)
