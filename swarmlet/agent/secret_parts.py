"""The parts of an agent that keep secrets and bring them to tasks, wired together."""

from collections.abc import Coroutine
from functools import partial
from typing import Any

from swarmlet.config import Config
from swarmlet.drivers.audit.log import AuditLog
from swarmlet.drivers.gossip.memberlist import Memberlist
from swarmlet.drivers.raft.consensus import Consensus
from swarmlet.drivers.secrets.calls import KeyCalls
from swarmlet.drivers.secrets.delivery import SecretDelivery, SendSignal
from swarmlet.drivers.secrets.keeper import SecretKeeper
from swarmlet.drivers.secrets.templates import TemplateDelivery, opened_fields
from swarmlet.runtime.secret_files import SecretFiles, folder_in_memory
from swarmlet.security.vault import Vault
from swarmlet.transport import PeerNetwork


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
