"""Offline recovery: restore a backup, continue from one node after quorum loss, or discard a corrupt log.

The node's agent must be stopped.

- Nothing is changed until the `confirmed` callback has been shown the consequences and has agreed.
- A survivor keeps its whole log. Uncommitted entries may survive too, which is a valid outcome for writes that were
  never acknowledged.
- The survivor becomes the only voter in a new log epoch (`LogLineage`), so no log from an older epoch can override
  it. A manually chosen voter list is cleared.
- A node that discards its log keeps its ID, term and vote. It does not take part in elections until it has caught up
  with everything it may have acknowledged (`LostLogTail`). If that point is unknown, it cannot keep its ID.
"""

import time
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Protocol

from swarmlet._util import strict_paths
from swarmlet.cluster.identity.bootstrap import ClusterBootstrapper
from swarmlet.cluster.pki.node_key import NodeKey, wrap_for_node
from swarmlet.cluster.pki.roots import load_signing_ca
from swarmlet.cluster.pki.text_keys import TransactionTexts
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.pki.trust_file import RECOVERY_PURPOSE, CaRecovery, TrustBundle, save_trust_bundle
from swarmlet.cluster.pki.vault import Vault, get_backup_recipients
from swarmlet.cluster.raft.core.durable import (
    Entry,
    EntryKind,
    HardState,
    Membership,
    RestoredState,
    Snapshot,
    decode_membership,
    encode_membership,
)
from swarmlet.cluster.raft.core.events import Persist
from swarmlet.cluster.raft.state_machine import ClusterStateReplica
from swarmlet.cluster.raft.storage import DataDirectory, LogLineage, archive_raft_log, finish_log_archiving, new_lineage
from swarmlet.cluster.raft.storage.errors import REJOIN
from swarmlet.cluster.raft.storage.identity import check_owner
from swarmlet.cluster.raft.storage.log_database import LogDatabase, last_known_progress
from swarmlet.cluster.recovery.backup_decryption import (
    OpenedBackup,
    build_state_from_store,
    load_text_keys,
    reencrypt_state_keys,
)
from swarmlet.cluster.recovery.backup_file import BackupHeader
from swarmlet.cluster.store import Store, decode_transaction, encode_transaction
from swarmlet.errors import SwarmletError
from swarmlet.model.chunked_bytes import combine_chunks
from swarmlet.model.frozen import decode
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import NODES, VOTERS, Node
from swarmlet.model.secrets import SECRETS, STATE_KEYS
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState, load_no_text_keys
from swarmlet.model.transaction import Delete, Transaction

CA_RECOVERY_WINDOW_S = 86_400.0
ConfirmCallback = Callable[[Sequence[str]], bool]
"""Shows lines to the operator and returns whether to proceed."""


class RecoveryRefused(SwarmletError):
    """A recovery precondition failed. Nothing was changed."""


class NodeLocation(Protocol):
    """The settings that identify a node's data directory. The agent's `Config` satisfies this."""

    @property
    def data_dir(self) -> Path:
        """The node's data directory."""

    @property
    def cluster(self) -> str:
        """The cluster's name."""

    @property
    def name(self) -> str:
        """The node's name."""


def recover_from_survivor(config: NodeLocation, confirmed: ConfirmCallback) -> None:
    """Make this node the only voter, so that the cluster can continue after losing its quorum.

    Raises `RecoveryRefused`, `DamagedLog` or an error from opening the data directory.
    """
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        finish_log_archiving(directory.raft_log)
        with closing(LogDatabase.open(directory.raft_log)) as database:
            restored = database.load()
            node = directory.node_id
            if restored.snapshot is None and not restored.entries:
                raise _no_state_error(config)

            store, old_membership = _replay_log(restored)
            if ClusterStateReplica(store, load_no_text_keys).state.role_of(node) is not NodeRole.VOTER:
                raise RecoveryRefused(
                    f"node {config.name} does not have the role voter, so no other node would follow it: run this on "
                    "a node with that role; if none is left, `swarmlet cluster restore` a backup"
                )

            if confirmed(_describe_survivor_recovery(node, restored, database.lineage, store, old_membership)):
                # Append, in a new term, a membership in which this node is the only voter.
                last_index, _ = _last_index_and_term(restored)
                term = restored.hard_state.term + 1
                membership = encode_membership(Membership(voters=frozenset({node})))
                entries = [Entry(last_index + 1, term, EntryKind.MEMBERSHIP, membership)]
                voter_deletions = tuple(Delete(entry.key) for entry in store.scan(VOTERS))
                if voter_deletions:
                    # Also delete the operator's manual list of voters. The listed nodes may never return, and while
                    # they are listed, no other node could become a voter.
                    transaction = Transaction((), voter_deletions, reason="voters: chosen by the leader again")
                    entries.append(Entry(last_index + 2, term, EntryKind.NORMAL, encode_transaction(transaction)))
                change = Persist(sequence=0, hard_state=HardState(term, voted_for=None), entries=tuple(entries))
                # A new epoch makes the other nodes abandon their logs, even if those have a higher term.
                database.write_with_lineage(change, database.lineage.next_epoch())


def load_store(directory: DataDirectory) -> Store:
    """Return the state after all entries of a stopped node's log, committed or not."""
    finish_log_archiving(directory.raft_log)
    with closing(LogDatabase.open(directory.raft_log)) as database:
        store, _ = _replay_log(database.load())
    return store


def _no_state_error(config: NodeLocation) -> RecoveryRefused:
    return RecoveryRefused(
        f"data directory {config.data_dir} holds no cluster state, so there is nothing to recover: run this on "
        "a node that was part of the cluster, or restore a backup"
    )


def _last_index_and_term(restored: RestoredState) -> tuple[int, int]:
    """Return the index and term of the last entry, which may exist only in the snapshot."""
    if restored.entries:
        return restored.entries[-1].index, restored.entries[-1].term
    return (restored.snapshot.last_index, restored.snapshot.last_term) if restored.snapshot else (0, 0)


def _replay_log(restored: RestoredState) -> tuple[Store, Membership]:
    """Replay the snapshot and log, and return the resulting store and membership."""
    snapshot = restored.snapshot or Snapshot(last_index=0, last_term=0, membership=Membership(), data=b"")
    store = Store.restore(snapshot.data) if restored.snapshot else Store()
    membership = snapshot.membership
    for entry in restored.entries:
        if entry.index <= snapshot.last_index:
            continue
        if entry.kind is EntryKind.NORMAL:
            store.apply(entry.index, decode_transaction(entry.data))
        elif entry.kind is EntryKind.MEMBERSHIP:
            membership = decode_membership(entry.data)
    return store, membership


def _describe_survivor_recovery(
    node: NodeId, restored: RestoredState, lineage: LogLineage, store: Store, membership: Membership
) -> list[str]:
    """Return the lines that tell the operator what this node's log holds, and what a recovery from it may lose."""
    names = {entry.key.removeprefix(NODES): decode(Node, entry.value).name for entry in store.scan(NODES)}
    voters = {voter: names.get(voter, voter) for voter in membership.voters | membership.outgoing}
    other_voters = sorted(name for voter, name in voters.items() if voter != node)
    last_index, last_term = _last_index_and_term(restored)
    committed_index = max(restored.commit_index, restored.snapshot.last_index if restored.snapshot else 0)

    if other_voters:
        possible_loss = (
            f"anything that {', '.join(other_voters)} committed after entry {last_index} will be LOST: "
            "compare `swarmlet cluster recover --survivor` without --yes on the other survivors, and choose the one "
            "whose last entry has the highest term, and then the highest index"
        )
    else:
        possible_loss = "nothing is lost: there was no other voter"

    report_lines = [
        f"this node has the log up to entry {last_index} of term {last_term}, store revision {store.revision}, "
        f"epoch {lineage.epoch}; it knew of term {restored.hard_state.term}",
        f"entries up to {committed_index} are certainly committed; the later ones are kept too",
        f"the voters were: {', '.join(sorted(voters.values())) or 'none'}",
        possible_loss,
        (
            "this node will be the only voter; other survivors archive their logs when they learn of the recovery, and "
            "rejoin automatically. So do failed nodes when they come back"
        ),
    ]
    if any(store.scan(VOTERS)):
        report_lines.append("the manually set list of voters is cleared: the leader chooses them again")
    if (lost := restored.lost_tail) is not None:
        report_lines.insert(
            1,
            f"its disk has LOST acknowledged entries: they went up to {lost.last_index}, in term {lost.term} at the "
            "latest; another survivor may have them",
        )
    return report_lines


def discard_damaged_log(config: NodeLocation, confirmed: ConfirmCallback) -> Path | None:
    """Move this node's corrupt Raft log aside, so that it is fetched again from peers.

    Return the old log's new path, or None if the operator declined. Raises `RecoveryRefused`.
    """
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        finish_log_archiving(directory.raft_log)
        if not strict_paths.exists(directory.raft_log):
            raise _no_state_error(config)
        progress = last_known_progress(directory.raft_log)
        if progress is None:
            raise RecoveryRefused(
                f"{directory.raft_log} and its progress marker are both unreadable, so this node's votes and "
                f"acknowledgements are unknown, and it can't rejoin under its id: {REJOIN}"
            )

        # The node may have acknowledged entries up to its log's end, or up to an end that it had lost earlier.
        last_index = max(progress.last_index, progress.lost_index)
        term = max(progress.term, progress.lost_term)
        report_lines = [
            f"this node had acknowledged the log up to entry {last_index}, and was in term {term}",
            (
                "its log is moved to `aside/` in the data directory; it fetches it from its peers and does not vote "
                f"until it has entry {last_index} again"
            ),
            "if it is the only voter, there is no peer to fetch it from: restore a backup instead",
        ]
        if not confirmed(report_lines):
            return None
        # The new, empty log records these entries as lost, which keeps the node from voting until it has them again.
        return archive_raft_log(directory.raft_log, "damaged", progress._replace(lost_index=last_index, lost_term=term))


def restore_backup(
    config: NodeLocation,
    backup: OpenedBackup,
    other_cluster: bool = False,
    without_secrets: bool = False,
    *,
    dry_run: bool = False,
    amend: Callable[[ClusterState, NodeId], Transaction] | None = None,
) -> BackupHeader:
    """Restore a backup into an empty data directory, as the first node of a new cluster.

    Stacks, services and user objects are restored. Nodes and their tasks are omitted, so the new leader schedules all
    tasks immediately instead of waiting for the old hosts. `amend` returns further changes, given the saved state and
    the new node's id; if it raises, nothing is restored.

    Raises `RecoveryRefused` or an error from opening the data directory.
    """
    head, saved_store, vault = backup
    store = Store.restore(combine_chunks(saved_store.view().snapshot_chunks()))  # a copy to change
    if head.cluster != config.cluster and not other_cluster:
        raise RecoveryRefused(
            f"the backup is of cluster '{head.cluster}', the configuration is of '{config.cluster}': set `cluster` to "
            f"'{head.cluster}', or give --other-cluster to restore it under the configured name"
        )

    # Without the keys for the backup's encrypted data, continue only if the operator accepts the loss.
    state = build_state_from_store(store, load_no_text_keys)
    has_secrets = state.tables[SECRETS].objects or state.tables[STACK_VARIABLES].objects
    # State keys encrypt the specs. If the cluster has backup recipients, the backup holds these keys only encrypted.
    has_encrypted_state_keys = state.tables[STATE_KEYS].objects and get_backup_recipients(state)
    needs_key = has_secrets or has_encrypted_state_keys
    if vault is None and needs_key and not without_secrets:
        raise RecoveryRefused(
            "the backup has encrypted values: give --identity with a recipient's age key or a voter's "
            "node.key, or give --without-secrets and set them again afterwards"
        )
    if dry_run:
        _check_restorable(config)
        return head

    # An amendment reads text fields, so decode the saved state again now that its keys are known.
    if amend:
        state = build_state_from_store(store, partial(load_text_keys, head, vault))

    # Delete the objects that belong to the old cluster's nodes. Each change from here on takes the next log index.
    index = max(head.index, store.applied_index) + 1
    deletions: list[Delete] = []
    for kind in KINDS.values():
        if kind.is_node_bound:
            deletions += [Delete(entry.key) for entry in store.scan(kind.prefix)]
    store.apply(index, Transaction((), tuple(deletions), reason="restored from a backup"))

    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        finish_log_archiving(directory.raft_log)
        with closing(LogDatabase.open(directory.raft_log)) as database:
            _check_empty(config, database)

            # Give the new node's key access to the data keys.
            node_key = NodeKey.load_or_create(directory.path)
            if vault and (key_handover := vault.wrap_data_keys_for(state, (node_key.public,))):
                index += 1
                store.apply(index, key_handover)

            # Apply the caller's additional changes.
            if amend:
                index += 1
                amendment = amend(state, directory.node_id)
                # Encrypt the amendment's sensitive text fields. If the backup's keys are unavailable, those fields were
                # read as placeholders, so there is nothing to protect.
                if state.text_keys.ids:
                    amendment = TransactionTexts(amendment).encrypt(state.text_keys)
                store.apply(index, amendment)

            # The header may hold the state keys (which encrypt specs and text fields) in plaintext. Store them
            # encrypted for the new node.
            if vault is None and head.state_keys:
                index += 1
                store.apply(index, reencrypt_state_keys(state, head, node_key))

            # Create a new CA, so that nodes of the old cluster cannot connect.
            bootstrapper = ClusterBootstrapper(store, index, node_key)
            bootstrapper.create_ca(directory, config.name, time.time())
            index = bootstrapper.index

            # The new log begins with a snapshot of the result, in which this node is the only voter.
            membership = Membership(voters=frozenset({directory.node_id}))
            snapshot = Snapshot(index, head.term, membership, combine_chunks(store.view().snapshot_chunks()))
            database.initialize(
                RestoredState(HardState(head.term, voted_for=None), snapshot, entries=()), new_lineage()
            )
    return head


def _check_restorable(config: NodeLocation) -> None:
    """Check that a restore is possible, without creating a directory, identity or log."""
    if check_owner(config.data_dir, config.cluster, config.name) is None:
        return  # no node has used this data directory yet
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        if strict_paths.exists(directory.raft_log):
            with closing(LogDatabase.open(directory.raft_log)) as database:
                _check_empty(config, database)


def _check_empty(config: NodeLocation, database: LogDatabase) -> None:
    """Raise `RecoveryRefused` if the Raft log already holds a cluster's state."""
    database.load()
    if not database.is_empty():
        raise RecoveryRefused(
            f"data directory {config.data_dir} holds a cluster's state already: a backup is restored into an "
            "empty one; give this node another `data_dir`, or move this one away"
        )


def recover_certificates(config: NodeLocation, now: float) -> float:
    """Reissue this voter's certificate offline with the root CA from its log.

    Return the Unix time until which it will also reissue other members' certificates. The log is not changed. Raises
    `RecoveryRefused`, `CaOperationRefused` or an error from opening the data directory.
    """
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as directory:
        if not strict_paths.exists(directory.raft_log):
            raise _no_state_error(config)
        state = ClusterStateReplica(load_store(directory), load_no_text_keys).state
        trusted = TrustedNodes.from_state(state)
        key = NodeKey.load_or_create(directory.path)
        if trusted.role_of(directory.node_id) is not NodeRole.VOTER:
            raise RecoveryRefused(f"node {config.name} is not a voter, so it has no signing key: run this on a voter")

        # Keep a copy of the CA in the trust file, with its key encrypted for this node. The agent can then renew the
        # other members' certificates before a leader exists.
        signer = load_signing_ca(state, Vault(key))
        recovery = CaRecovery(
            until=now + CA_RECOVERY_WINDOW_S,
            root=signer.certificate,
            cross_signed=signer.cross_signed,
            wrapped_key=b64encode(wrap_for_node(key.public, RECOVERY_PURPOSE, signer.private_key)).decode(),
        )
        certificate = signer.sign_node(trusted.identities[directory.node_id], now)
        bundle = TrustBundle(certificate=certificate, recovery=recovery).updated_from_state(state)
        save_trust_bundle(directory.path, bundle)
    return recovery.until
