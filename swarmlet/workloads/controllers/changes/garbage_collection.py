"""Garbage collection of objects whose owner is gone, and of unreferenced shared objects (`model.references`).

An object is not deleted while it still owns others, or if the same pass writes it. An unreadable owner counts as
present. Tasks must be stopped first, so `services.dead_tasks` and `jobs.runs` delete those.
"""

from collections.abc import Collection, Iterator

from swarmlet.model.kinds import KINDS, SHARED_PREFIXES, OwnerReference
from swarmlet.model.state import ClusterState
from swarmlet.model.tables import ObjectTable
from swarmlet.model.transaction import Delete, RevisionPrecondition, Transaction
from swarmlet.workloads.controllers.changes.steps import batch_transactions

GARBAGE_COLLECTION_REASON = "garbage-collect orphaned records"


def collect_garbage(state: ClusterState, written_keys: Collection[str]) -> list[Transaction]:
    """Return transactions that delete orphaned objects, skipping the keys in `written_keys`, which this pass writes."""
    steps: list[Transaction] = []
    # Each table stores one kind of object, and each kind declares which of its fields name an owner.
    for table in state.tables.values():
        if table.kind.outlives_owners:
            continue
        for ownership in table.kind.owners:
            steps += _delete_orphans(state, table, ownership, written_keys)
    steps += _delete_unreferenced(state)
    return batch_transactions(steps, GARBAGE_COLLECTION_REASON)


def _delete_unreferenced(state: ClusterState) -> Iterator[Transaction]:
    """Yield the steps that delete the shared objects to which no other object refers."""
    for prefix in SHARED_PREFIXES:
        for name, stored in state.tables[prefix].objects.items():
            key = prefix + name
            if not state.references.referrers_of(key):
                yield Transaction((RevisionPrecondition(key, stored.revision),), (Delete(key),))


def _delete_orphans(
    state: ClusterState, table: ObjectTable, ownership: OwnerReference, written_keys: Collection[str]
) -> Iterator[Transaction]:
    """Yield the transactions that delete the objects in `table` whose owner is gone or no longer needs them.

    `ownership` describes which field of these objects names their owner, and of which kind that owner is.
    """
    objects_by_owner = table.by[ownership.field]
    for owner_name, owned_objects in objects_by_owner.items():
        owner_key = ownership.prefix + owner_name
        if owner_key in written_keys:
            continue  # this pass changes the owner, so the next pass decides
        stored_owner = state.tables[ownership.prefix].objects.get(owner_name)
        if stored_owner is None and owner_key in state.unreadable:
            # The owner still exists. A newer swarmlet version wrote it, so this leader cannot decode it.
            continue
        # An owner may exist and yet no longer need its objects, as when a job is redeployed as a plain service.
        is_still_needed = stored_owner is not None and ownership.needs(stored_owner.value)
        if is_still_needed:
            continue

        # The deletion fails if the owner is created or changed meanwhile. Revision 0 stands for an absent key.
        owner_guard = RevisionPrecondition(owner_key, stored_owner.revision if stored_owner else 0)
        for stored in owned_objects.values():
            # An object that owns others is kept until those have been deleted.
            if stored.value.key not in written_keys and not _owns_any(state, table.kind.prefix, stored.value.key):
                yield stored.build_delete().with_preconditions(owner_guard)


def _owns_any(state: ClusterState, prefix: str, key: str) -> bool:
    """Return whether an object of any kind names the object at `key` as its owner."""
    name = key.removeprefix(prefix)
    for kind in KINDS.values():
        for ownership in kind.owners:
            if ownership.prefix == prefix and name in state.tables[kind.prefix].by[ownership.field]:
                return True
    return False
