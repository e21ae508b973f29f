"""The leader's work in the repositories: it checks that they still have their backups, and deletes discarded ones."""

import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from math import inf

from swarmlet.cluster.duty import StepResult, Term
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport.errors import PeerUnavailable
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import find_backups_in_use, records_of, repositories_of
from swarmlet.features.backups.core.listings import Location, list_locations, merge_listings
from swarmlet.features.backups.core.requests import require_repository
from swarmlet.features.backups.keys import decrypt_access
from swarmlet.features.backups.repositories import list_backups, open_volume_repository
from swarmlet.features.backups.restic import COMPLETE, RepositoryLocked, RepositoryNotFound, Restic
from swarmlet.model.backups import ERROR_CHARACTERS_MAX, Backup, VolumeBackups
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned, build_write, merge_all
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.controllers.volumes.data_nodes import node_name

CHECK_INTERVAL_S = 900.0
"""How often a stack's backups are listed, which finds a lost one."""
CHECK_SHARE = 0.005
CHECK_INTERVAL_S_MAX = 6 * 3600.0
"""With many stacks or slow repositories, the interval grows until the listings take only this share of the time."""
FULL_CHECK_INTERVAL_S = 24 * 3600.0
"""How often `restic check` runs too. It downloads all directory trees, and each backup already ends with one."""
RECHECK_S = 60.0
"""The delay before a new leader's first check, and before the next check after a failed or skipped check."""
PRUNE_RETRY_S = 600.0
LOCK_WAIT_S = 3600.0
"""For how long a prune waits for another host's lock before that is an error. An abandoned one ends sooner."""


def pace_listings_s(durations_s: Iterable[float]) -> float:
    """Return the interval between a stack's listings, given how long the listing of each stack takes."""
    return min(max(CHECK_INTERVAL_S, sum(durations_s) / CHECK_SHARE), CHECK_INTERVAL_S_MAX)


class RepositoryUpkeep:
    """Checks and prunes the restic repositories of volumes. An instance lasts for one term of the Raft leader."""

    def __init__(self, term: Term, network: PeerNetwork, outbound: OutboundRules, vault: Vault) -> None:
        self._term = term
        self._network = network
        self._vault = vault
        self._outbound = outbound
        self._next_check_at: dict[StackName, float] = {}
        self._full_check_at: dict[StackName, float] = {}
        self._listing_s: dict[StackName, float] = {}
        """How long each stack's last successful listing took."""
        self._prune_retry_at: dict[str, float] = {}
        self._locked_since: dict[str, float] = {}

    async def check_backups(self) -> StepResult:
        """Verify for each stack whose check is due that its repositories still contain the recorded backups."""
        stacks = {stored.value.stack for stored in records_of(self._state).values() if stored.value.backups}
        # Schedule a first check for each new stack, and forget the stacks that no longer have backups.
        self._next_check_at = {stack: self._next_check_at.get(stack, self._term.now() + RECHECK_S) for stack in stacks}
        self._full_check_at = {stack: self._full_check_at.get(stack, 0.0) for stack in stacks}
        self._listing_s = {stack: took_s for stack, took_s in self._listing_s.items() if stack in stacks}

        due_stacks = [stack for stack, due_at in self._next_check_at.items() if due_at <= self._term.now()]
        for stack in due_stacks:
            records = []
            is_idle = True
            for _, stored in sorted(records_of(self._state).items()):
                record = stored.value
                if record.stack != stack:
                    continue
                records.append(stored)
                if record.run or record.is_pruning:
                    is_idle = False

            # A full check stays due until it passes. A stack with a backup or a prune in progress is retried soon.
            is_full = self._full_check_at[stack] <= self._term.now()
            began_at = time.monotonic()
            has_passed = is_idle and await self._check(records, is_full=is_full)
            if is_full and has_passed:
                self._full_check_at[stack] = self._term.now() + FULL_CHECK_INTERVAL_S
            elif has_passed:
                self._listing_s[stack] = time.monotonic() - began_at
            pause_s = pace_listings_s(self._listing_s.values()) if has_passed else RECHECK_S
            self._next_check_at[stack] = self._term.now() + pause_s
        return StepResult(wake_at=min(self._next_check_at.values(), default=inf))

    async def prune(self) -> StepResult:
        """Delete the data of discarded backups, while no run or restore uses their repositories."""
        # Finish the prunes that a former leader left unfinished first, since `is_pruning` blocks new backup runs.
        records = records_of(self._state)
        names = sorted(records, key=lambda name: not records[name].value.is_pruning)
        for name in names:
            stored = records_of(self._state).get(name)
            if stored and (stored.value.is_pruning or self._may_prune(stored.value)):
                await self._prune(stored)
        self._prune_retry_at = {
            name: due_at for name, due_at in self._prune_retry_at.items() if due_at > self._term.now()
        }
        return StepResult(wake_at=min(self._prune_retry_at.values(), default=inf))

    @property
    def _state(self) -> ClusterState:
        return self._term.state

    def _open(self, record: VolumeBackups, location: Location) -> AbstractAsyncContextManager[Restic]:
        repository = require_repository(self._state, location.repository).value
        access = decrypt_access(self._state, self._vault, repository)
        return open_volume_repository(self._network, self._outbound, access, record, location.repository, location.node)

    def _list_writable_locations(self, record: VolumeBackups, backups: Iterable[Backup]) -> list[Location]:
        """Return the places of backups whose repository and node still exist, except for read-only repositories."""
        locations = set[Location]()
        for backup in backups:
            locations.update(list_locations(record, backup))
        writable_locations = []
        for location in sorted(locations):
            repository = repositories_of(self._state).get(location.repository)
            has_node = not location.node or location.node in self._state.nodes
            if has_node and repository is not None and not repository.value.is_read_only:
                writable_locations.append(location)
        return writable_locations

    async def _check(self, records: Sequence[Versioned[VolumeBackups]], *, is_full: bool) -> bool:
        """Check a stack's restic repositories, record missing backups and errors, and return whether that succeeded."""
        listings = {}
        errors = dict[str, str]()
        is_complete = True
        old_records = [stored.value for stored in records]
        for record in old_records:
            for location in self._list_writable_locations(record, record.backups):
                try:
                    async with self._open(record, location) as restic:
                        if is_full:
                            await restic.check()
                        listings[location] = await list_backups(restic, location.repository, location.node)
                except PeerUnavailable:
                    # That says nothing about the backups. The node's absence is reported for as long as it lasts.
                    is_complete = is_complete and location not in list_locations(record, record.backups[-1])
                except SwarmletError as error:
                    # Record the error, unless it concerns a node that stores only older backups.
                    is_remote = not location.node  # on S3 or SFTP
                    has_newest_backup = location in list_locations(record, record.backups[-1])
                    if is_remote or has_newest_backup:
                        errors[record.name] = self._describe_error(location, error)

        merged = merge_listings(old_records, listings)
        updated_records = []
        for record in merged:
            updated_records.append(record.model_copy(update={"check_error": errors.get(record.name, "")}))
        if updated_records == old_records:
            return is_complete and not errors
        # The commit fails with a conflict if a backup or a prune began during the check, and may have distorted it.
        transaction = merge_all(
            map(build_write, updated_records, records), f"checked the backups of stack {updated_records[0].stack}"
        )
        return await self._term.commit(transaction) and is_complete and not errors

    def _describe_error(self, location: Location, error: SwarmletError) -> str:
        """Return the text of an error at a location, with its node's name in place of the id."""
        if not location.node:
            return str(error)[:ERROR_CHARACTERS_MAX]
        name = node_name(self._state, location.node)
        return f"on {name}: {str(error).replace(location.node, name)}"[:ERROR_CHARACTERS_MAX]

    def _may_prune(self, record: VolumeBackups) -> bool:
        """Return whether a volume has discarded backups, no backup or restore under way, and no pending retry delay."""
        is_idle = not (record.run or record.request or any(find_backups_in_use(self._state, record)))
        return bool(record.discarded) and is_idle and self._prune_retry_at.get(record.name, 0.0) <= self._term.now()

    async def _prune(self, stored: Versioned[VolumeBackups]) -> None:
        """Delete the data of a volume's discarded backups. `is_pruning` blocks new backup runs meanwhile."""
        record = stored.value
        error = ""
        if not await self._term.commit(stored.build_update(is_pruning=True)):
            return  # without that mark, a backup could run during the deletion

        # A copy that is out of this cluster's reach is only forgotten.
        deleted_ids = {backup.id for backup in record.discarded}
        for location in self._list_writable_locations(record, record.discarded):
            backups = [backup for backup in record.discarded if location in list_locations(record, backup)]
            try:
                await self._forget(record, location, backups)
            except SwarmletError as failure:
                deleted_ids -= {backup.id for backup in backups}
                self._prune_retry_at[record.name] = self._term.now() + PRUNE_RETRY_S
                awaits_lock = isinstance(failure, RepositoryLocked) and self._may_wait_for_lock(record.name)
                if not awaits_lock and not isinstance(failure, PeerUnavailable):
                    error = self._describe_error(location, failure)
        if len(deleted_ids) == len(record.discarded):
            self._locked_since.pop(record.name, None)

        # If this commit conflicts, `is_pruning` stays set, and the next round repeats the prune.
        if current := records_of(self._state).get(record.name):
            remaining = tuple(backup for backup in current.value.discarded if backup.id not in deleted_ids)
            await self._term.commit(current.build_update(is_pruning=False, discarded=remaining, prune_error=error))

    def _may_wait_for_lock(self, name: str) -> bool:
        now = self._term.now()
        return now - self._locked_since.setdefault(name, now) < LOCK_WAIT_S

    async def _forget(self, record: VolumeBackups, location: Location, backups: Sequence[Backup]) -> None:
        """Delete backups from one restic repository, and the incomplete snapshots left by interrupted runs."""
        set_tags = set()
        snapshot_ids = set()
        volume_ids = set()
        for backup in backups:
            set_tags.add(f"set={backup.set_id}")
            snapshot_ids.add(backup.copies[location.node])  # a migration may have recorded it in another set
            volume_ids.add(backup.volume_id)

        # Treat a missing repository as already deleted. If it was only unreachable, a later check finds these backups
        # again, and they expire again.
        with suppress(RepositoryNotFound):
            async with self._open(record, location) as restic:
                forgotten_ids = set()
                for snapshot in await restic.list_snapshots():
                    # A backup uses the volume's id as its restic host name.
                    is_incomplete = snapshot.host in volume_ids and COMPLETE not in snapshot.tags
                    is_discarded = snapshot.id in snapshot_ids or not set_tags.isdisjoint(snapshot.tags)
                    if is_incomplete or is_discarded:
                        forgotten_ids.add(snapshot.id)
                await restic.prepare()
                await restic.forget(forgotten_ids)
