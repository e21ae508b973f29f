"""The hooks of a `Consensus` that trusts every node and encrypts nothing."""

from swarmlet.cluster.raft.consensus import Consensus, ConsensusHooks
from swarmlet.model.state import load_no_text_keys
from swarmlet.model.transaction import Transaction


async def _keep_texts(_consensus: Consensus, transaction: Transaction) -> Transaction:
    return transaction


PLAIN_HOOKS = ConsensusHooks(
    on_follower_silent=lambda _node: None,
    round_trip_to=lambda _node: 0.0,
    may_lead=lambda _node, _membership: True,
    encrypt_texts=_keep_texts,
    load_text_keys=load_no_text_keys,
)
