"""What the cluster has on record, for those who write there step by step; a simulation has its own."""

from typing import Protocol

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction


class CertificateRecords(Protocol):
    @property
    def state(self) -> ClusterState: ...

    async def commit(self, transaction: Transaction) -> bool:
        """Whether all that it compares was so. Raises what `Consensus.submit` does."""


class AgreedRecords:
    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus

    @property
    def state(self) -> ClusterState:
        return self._consensus.replica.state

    async def commit(self, transaction: Transaction) -> bool:
        return (await self._consensus.submit(transaction)).succeeded
