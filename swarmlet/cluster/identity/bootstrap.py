"""Cluster bootstrap: writes the initial state for `swarmlet init` and `bootstrap = true`.

The state contains the first node's identity, a data key, the root CA, the first join tokens and the cluster's settings.
The Raft log is written last, in one transaction. If bootstrap crashes before that write, the data directory still
counts as empty, and bootstrap can simply run again.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from swarmlet._util.atomic_file import write_atomically
from swarmlet.cluster.pki.authority import parse_node_certificate
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions, create_join_token
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.roots import build_new_root_ca, load_signing_ca
from swarmlet.cluster.pki.text_keys import StateKeyring, TransactionTexts
from swarmlet.cluster.pki.trust_file import TrustBundle, load_trust_bundle, save_trust_bundle
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.core.durable import HardState, Membership, RestoredState, Snapshot
from swarmlet.cluster.raft.state_machine import ClusterStateReplica
from swarmlet.cluster.raft.storage import NO_LINEAGE, DataDirectory, new_lineage
from swarmlet.cluster.raft.storage.log_database import LogDatabase
from swarmlet.cluster.store import Store
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.model.authority import CertificateInUse
from swarmlet.model.chunked_bytes import combine_chunks
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.settings import Setting
from swarmlet.model.transaction import Transaction, build_write, put

FIRST_TERM = 1
FIRST_TOKEN = JoinTokenOptions(NodeRole.VOTER, ttl_s=24 * 3_600, uses=2)
"""The join token of a new cluster. It is valid for a day and admits two voters, which makes a cluster of three."""
JOIN_TOKEN_FILE = "join-token"  # nosec B105 # a file name


class AlreadyMember(SwarmletError):
    """The data directory already belongs to a cluster member."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(
            f"this host belongs to a cluster already ({data_dir}): "
            "`swarmlet cluster join-token create` prints the command to join another host"
        )


class ClusterBootstrapper:
    """Writes the objects that a new cluster starts with: its first node, keys, CA, join tokens and settings.

    Raft is not running yet, so changes are applied directly to an in-memory store, which is either empty or restored
    from a backup. The caller then saves that store as the first snapshot of the Raft log.
    """

    def __init__(self, store: Store, index: int, key: NodeKey) -> None:
        self._store = store
        self._key = key
        self._vault = Vault(key)
        # Without the keys for sensitive text fields, such a field reads as a placeholder. After a restore, the key
        # rotation in `create_ca` reads and rewrites existing objects, and must not store those placeholders.
        self._replica = ClusterStateReplica(store, partial(StateKeyring.load, self._vault))
        self.index = index
        """The Raft log index of the last applied change. Each change takes the next index, as a log entry would."""

    def create_ca(self, directory: DataDirectory, name: str, now: float) -> None:
        """Create the first voter's identity, the data key, the root CA and the node's trust file."""
        key = self._key
        vault = self._vault
        state = self._replica.state

        # Record this release's feature level, and register this node as the first voter.
        identity = NodeIdentity(
            node=directory.node_id, name=name, role=NodeRole.VOTER, keys=key.public, relay_key=key.public_relay
        )
        first_objects = (FeatureLevel(level=SUPPORTED_LEVEL), identity)
        writes = tuple(put(stored.key, stored) for stored in first_objects)
        self._apply(Transaction(compares=(), operations=writes))

        # The root CA's private key is stored encrypted with the cluster's data key, so create the data key first. After
        # a restore this loop also rotates the old data keys, one transaction at a time, until nothing is left to do.
        while change := vault.plan_missing_data_key(state) or vault.plan_key_maintenance(state):
            self._apply(change)
        self._apply(build_new_root_ca(state, vault, now))

        # Issue this node's certificate, record it in the cluster state, and save it in the node's trust file.
        certificate = load_signing_ca(state, vault).sign_node(identity, now)
        parsed = parse_node_certificate(certificate)
        in_use = CertificateInUse(node=parsed.node, root=parsed.root, expires_at=parsed.expires_at)
        self._apply(build_write(in_use, None))
        save_trust_bundle(directory.path, TrustBundle(certificate=certificate).updated_from_state(state))

    def create_token(self, options: JoinTokenOptions, now: float) -> str:
        """Store a new join token, and return the string that an operator passes to `swarmlet join`."""
        token_string, token_record = create_join_token(self._replica.state, options, now)
        self._apply(build_write(token_record, None))
        return token_string

    def create_settings(self, values: Mapping[str, str]) -> None:
        """Store the initial cluster settings, given as a mapping from each name to its value in TOML syntax."""
        for name, value in values.items():
            self._apply(build_write(Setting(name=name, value=value), None))

    def _apply(self, transaction: Transaction) -> None:
        """Encrypt a transaction's sensitive text fields, and apply it to the store as if Raft had committed it."""
        self.index += 1
        encrypted_transaction = TransactionTexts(transaction).encrypt(self._replica.state.text_keys)
        result = self._store.apply(self.index, encrypted_transaction)
        assert result.succeeded, "nobody else writes"
        self._replica.apply_changes(self._store.last_changes)


def bootstrap_cluster(
    data_dir: Path,
    cluster: str,
    name: str,
    tokens: Sequence[JoinTokenOptions],
    token_file: Path | None = None,
    settings: Mapping[str, str] | None = None,
) -> list[str]:
    """Create a cluster with this node as its only voter, and return one join token for each item of `tokens`.

    Args:
        token_file: A file in which the tokens are also saved, with mode 0600.
        settings: The first values of cluster settings, in TOML syntax.

    Raises:
        AlreadyMember: If the data directory is not blank.
    """
    with DataDirectory.open(data_dir, cluster, name) as directory, _open_empty_log(directory) as log:
        store = Store()
        now = time.time()
        bootstrapper = ClusterBootstrapper(store, index=0, key=NodeKey.load_or_create(directory.path))
        bootstrapper.create_ca(directory, name, now)
        bootstrapper.create_settings(settings or {})
        token_strings = [bootstrapper.create_token(options, now) for options in tokens]
        if token_file is not None:
            _save_tokens(token_file, token_strings)

        # Start the Raft log with a snapshot of this state, in which this node is the only voter.
        membership = Membership(voters=frozenset({directory.node_id}))
        snapshot = Snapshot(bootstrapper.index, FIRST_TERM, membership, combine_chunks(store.view().snapshot_chunks()))
        initial_state = RestoredState(HardState(FIRST_TERM, voted_for=None), snapshot, entries=())
        log.initialize(initial_state, new_lineage())
    return token_strings


@contextmanager
def _open_empty_log(directory: DataDirectory) -> Iterator[LogDatabase]:
    """Open the node's Raft log. Raises `AlreadyMember` if the node has ever belonged to a cluster.

    An empty log alone is no proof: a member that has lost its log must not create a second cluster.
    """
    # One identity in the trust file may be left by an interrupted bootstrap. Several mean that the node has peers.
    if directory.has_run or len(load_trust_bundle(directory.path).identities) > 1:
        raise AlreadyMember(directory.path)
    with closing(LogDatabase.open(directory.raft_log)) as log:
        log.load()
        if not log.is_empty() or log.lineage != NO_LINEAGE:
            raise AlreadyMember(directory.path)
        yield log


def _save_tokens(file: Path, tokens: Sequence[str]) -> None:
    try:
        write_atomically(file, "".join(f"{token}\n" for token in tokens).encode())
    except OSError as error:
        raise ActionFailed("NotSaved", f"{file} can't be written: {error.strerror}") from error
