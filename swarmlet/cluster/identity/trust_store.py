"""This node's current trust bundle, loaded from disk and then updated from the Raft log.

- Older states are ignored, so a node that replays its log does not forget what it knew.
- Updates take effect before they are saved, so a full disk delays neither removals nor renewals.
"""

import asyncio
from pathlib import Path

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.cluster.pki.trust_file import BadTrustFile, TrustBundle, load_trust_bundle, save_trust_bundle
from swarmlet.cluster.raft.state_machine import ClusterStateReplica
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState

SAVE_RETRY_S = 2.0
LOCAL_FIELDS = ("certificate", "former_certificate", "recovery", "is_reported_removed")
"""The bundle fields that describe this node itself. They are never copied from another node's bundle."""


class TrustStore:
    """Holds and persists this node's certificate, trusted roots and trusted peers."""

    def __init__(self, data_dir: Path) -> None:
        """Load the trust file. Raises `BadTrustFile`."""
        self._data_dir = data_dir
        self.bundle = load_trust_bundle(data_dir)
        self._last_saved = self.bundle
        self.current = self.bundle.trusted_nodes
        self.changed = ChangeSignal()
        """Fires when the trusted nodes (`current`), the `roots` or the `certificate` have changed."""
        self._failure = ""

    @property
    def roots(self) -> tuple[str, ...]:
        """The trusted root certificates in PEM."""
        return self.bundle.roots

    @property
    def certificate(self) -> str:
        """This node's chain as PEM, for `NodeKey.signing`."""
        return self.bundle.certificate

    def is_removed(self, local_node: NodeId) -> bool:
        """Return whether the log or a voter has told this node that it was removed from the cluster."""
        own = self.current.identities.get(local_node)
        return self.bundle.is_reported_removed or (own is not None and own.is_removed)

    def set_reported_removed(self, is_removed: bool) -> None:
        """Record whether a voter has told this node that it was removed. The record survives restarts."""
        if is_removed != self.bundle.is_reported_removed:
            self.replace_bundle(self.bundle.model_copy(update={"is_reported_removed": is_removed}))

    def replace_bundle(self, bundle: TrustBundle) -> None:
        """Replace the trust bundle and notify listeners."""
        self.bundle = bundle
        self.current = bundle.trusted_nodes
        self.changed.notify()

    def adopt_newer_bundle(self, remote: TrustBundle) -> None:
        """Adopt the roots and identities of a voter's bundle if it is newer than this node's."""
        if remote.revision > self.bundle.revision and remote.roots:
            local_fields = {field: getattr(self.bundle, field) for field in LOCAL_FIELDS}
            self.replace_bundle(remote.model_copy(update=local_fields))

    def update_from_state(self, state: ClusterState, *, is_certain: bool = False) -> None:
        """Update the bundle from the cluster state, unless that state is older.

        Set `is_certain` if a leader has confirmed that the state is current. The state is then used even if its
        revision is lower than the bundle's, which can happen after a disaster recovery.
        """
        old = self.bundle
        is_behind = state.revision < old.revision
        if is_behind and not is_certain:
            return
        new = old.updated_from_state(state)
        if not new.roots:
            return  # the first snapshot has not arrived
        has_trust_changed = (new.identities, new.roots) != (old.identities, old.roots)
        # A state that is behind gets here only if a leader has confirmed it. The bundle must then take its lower
        # revision, or the following states would be ignored as outdated.
        if is_behind or has_trust_changed:
            self.replace_bundle(new)

    async def run(self, replica: ClusterStateReplica) -> None:
        """Keep the trusted certificates in sync with the cluster state and save changes to disk, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_saved())
            with subscribe_to_signals(replica.changed) as changed:
                while True:
                    changed.clear()
                    self.update_from_state(replica.state)
                    await changed.wait()

    def problems(self) -> list[str]:
        """Return the last error from saving the trust file, if any."""
        return [self._failure] if self._failure else []

    async def _keep_saved(self) -> None:
        """Write the bundle to disk whenever it changes, retrying failed writes, until cancelled."""
        with subscribe_to_signals(self.changed) as changed:
            while True:
                changed.clear()
                if self.bundle is self._last_saved:
                    await changed.wait()
                bundle = self.bundle
                try:
                    await asyncio.to_thread(save_trust_bundle, self._data_dir, bundle)
                    self._last_saved = bundle
                    self._failure = ""
                except BadTrustFile as error:
                    self._failure = str(error)
                    await asyncio.sleep(SAVE_RETRY_S)
