"""Writes the first state of a cluster with certificates before its first agent runs, so it is never without them.

The state has the first node's identity, a data key for it, the root, and the first join tokens.
"""

import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from swarmlet.cluster.pki.authority import read_node
from swarmlet.cluster.pki.join_tokens import TokenTerms, new_token
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.roots import new_root, signer_of
from swarmlet.cluster.pki.trust_file import TrustBundle, load_trust, save_trust
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.core.durable import HardState, Membership, RestoredState, Snapshot
from swarmlet.cluster.raft.state_machine import Replica
from swarmlet.cluster.raft.storage import DataDirectory, new_lineage
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.model.authority import CertificateInUse
from swarmlet.model.identity import NodeIdentity, NodeRole, Trust, TrustStage
from swarmlet.model.pieces import joined
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import LEVEL
from swarmlet.model.transaction import Transaction, put, write

FIRST_TERM = 1


class AlreadyMember(SwarmletError):
    def __init__(self, data_dir: Path) -> None:
        super().__init__(
            f"this host belongs to a cluster already ({data_dir}): "
            "`swarmlet token create` prints the line that joins another host"
        )


class Founding:
    """Changes a store that no agent holds yet: an empty one, or that of a backup without its nodes and roots."""

    def __init__(self, store: Store, index: int) -> None:
        self._store, self._replica = store, Replica(store)
        self.index = index
        """Of the last change."""

    def make_authority(self, directory: DataDirectory, name: str, now: float) -> None:
        key, state = NodeKey.load_or_make(directory.path), self._replica.state
        vault = Vault(lambda: None, key)
        identity = NodeIdentity(
            node=directory.node_id, name=name, role=NodeRole.VOTER, keys=key.public, relay_key=key.public_relay
        )
        first = FeatureLevel(level=LEVEL), Trust(stage=TrustStage.CERTIFICATES), identity
        self._apply(Transaction((), tuple(put(each.key, each) for each in first)))
        while change := vault.needs(state) or vault.tended(state):
            self._apply(change)
        self._apply(new_root(state, vault, now))
        certificate = signer_of(state, vault).sign_node(identity, now)
        shown = read_node(certificate)
        self._apply(write(CertificateInUse(node=shown.node, root=shown.root, ends_at=shown.ends_at), None))
        save_trust(directory.path, TrustBundle(certificate=certificate).following(state))

    def make_token(self, terms: TokenTerms, now: float) -> str:
        text, stored = new_token(self._replica.state, terms, now)
        self._apply(write(stored, None))
        return text

    def _apply(self, change: Transaction) -> None:
        self.index += 1
        result = self._store.apply(self.index, change)
        assert result.succeeded, "nobody else writes"
        self._replica.take(self._store.last_changes)


def found_cluster(data_dir: Path, cluster: str, name: str, tokens: Sequence[TokenTerms]) -> list[str]:
    """The join tokens. Raises `AlreadyMember` and what opening a data directory raises."""
    with DataDirectory.open(data_dir, cluster, name) as directory, closing(LogDatabase.open(directory.raft_log)) as log:
        log.load()
        if not log.is_empty() or len(load_trust(data_dir).identities) > 1:
            raise AlreadyMember(data_dir)
        store, now = Store(), time.time()
        founding = Founding(store, 0)
        founding.make_authority(directory, name, now)
        made = [founding.make_token(terms, now) for terms in tokens]
        alone = Membership(voters=frozenset({directory.node_id}))
        snapshot = Snapshot(founding.index, FIRST_TERM, alone, joined(store.view().pieces()))
        log.initialize(RestoredState(HardState(FIRST_TERM, None), snapshot, ()), new_lineage())
    return made
