"""Holds whom this node trusts, the roots, and its own certificate: from the disk at first, then from the log.

Rules:
- A log that is behind changes nothing: a node that replays it must not forget what it already knew.
- News counts at once, and goes to the disk afterwards: a full disk delays no removal and no renewal.
"""

import asyncio
from pathlib import Path

from swarmlet._util.waiting import Signal, listening
from swarmlet.cluster.pki.trust_file import BadTrustFile, TrustBundle, load_trust, save_trust
from swarmlet.cluster.raft.state_machine import Replica
from swarmlet.model.state import ClusterState

SAVE_RETRY_S = 2.0


class TrustStore:
    def __init__(self, data_dir: Path) -> None:
        """Raises `BadTrustFile`."""
        self._data_dir = data_dir
        self.bundle = self._saved = load_trust(data_dir)
        self.current = self.bundle.trusted
        self.changed = Signal()
        """`current`, `roots` or `certificate` has changed."""
        self._failure = ""

    @property
    def roots(self) -> tuple[str, ...]:
        """As PEM."""
        return self.bundle.roots

    @property
    def certificate(self) -> str:
        """This node's chain as PEM, for `NodeKey.signing`."""
        return self.bundle.certificate

    def take(self, bundle: TrustBundle) -> None:
        self.bundle, self.current = bundle, bundle.trusted
        self.changed.set()

    def learn(self, told: TrustBundle) -> None:
        """A voter's bundle counts where it is newer than this node's."""
        if told.revision > self.bundle.revision and told.roots:
            own = {field: getattr(self.bundle, field) for field in ("certificate", "former_certificate", "recovery")}
            self.take(told.model_copy(update=own))

    def follow(self, state: ClusterState, *, is_certain: bool = False) -> None:
        """`is_certain`: a leader has confirmed the state. After a recovery its revision may be lower than before."""
        old = self.bundle
        is_behind = state.revision < old.revision
        if is_behind and not is_certain:
            return
        new = old.following(state)
        if not new.roots:
            return  # the first snapshot has not arrived
        if is_behind or (new.identities, new.roots) != (old.identities, old.roots):
            self.take(new)

    async def run(self, replica: Replica) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_saved())
            with listening(replica.changed) as changed:
                while True:
                    changed.clear()
                    self.follow(replica.state)
                    await changed.wait()

    def problems(self) -> list[str]:
        return [self._failure] if self._failure else []

    async def _keep_saved(self) -> None:
        with listening(self.changed) as changed:
            while True:
                changed.clear()
                if self.bundle is self._saved:
                    await changed.wait()
                bundle = self.bundle
                try:
                    await asyncio.to_thread(save_trust, self._data_dir, bundle)
                    self._saved, self._failure = bundle, ""
                except BadTrustFile as error:
                    self._failure = str(error)
                    await asyncio.sleep(SAVE_RETRY_S)
