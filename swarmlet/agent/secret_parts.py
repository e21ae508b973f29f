"""The parts of an agent that keep secrets and bring them to tasks, wired together."""

from collections.abc import Coroutine
from functools import partial
from typing import Any

from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.node.config import Config
from swarmlet.node.runtime.secret_files import SecretFiles, folder_in_memory
from swarmlet.node.secret_delivery import SecretDelivery, SendSignal
from swarmlet.workloads.secrets.calls import KeyCalls
from swarmlet.workloads.secrets.keeper import SecretKeeper
from swarmlet.workloads.secrets.templates import TemplateDelivery, opened_fields


class SecretParts:
    def __init__(
        self,
        config: Config,
        vault: Vault,
        network: PeerNetwork,
        membership: Memberlist,
        consensus: Consensus,
        audit: AuditLog,
    ) -> None:
        self.vault, self._consensus = vault, consensus
        self.calls = KeyCalls(consensus, membership, network, vault, audit, config.ingress.nodes)
        for_processes = config.runtime.kind == "process"
        files = SecretFiles(folder_in_memory(network.node_id, for_processes), for_processes)
        self.delivery = SecretDelivery(files, lambda: consensus.replica.state, self.calls.value_keys)
        self.templates = TemplateDelivery(self.calls.sealed_field)
        consensus.replica.state.unseal = partial(opened_fields, vault)
        self._keeper = SecretKeeper(consensus, vault)

    def loops(self, send_signal: SendSignal) -> list[Coroutine[Any, Any, None]]:
        replica = self._consensus.replica
        return [
            self._keeper.run(),
            self.delivery.run(replica.changed, send_signal),
            self.templates.run(self._consensus.node_id, lambda: replica.state, replica.changed),
        ]

    def problems(self) -> list[str]:
        return [*self._keeper.problems(), *self.delivery.problems()]
