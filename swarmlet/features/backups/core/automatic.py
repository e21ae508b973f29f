"""The life of the automatic repository, which the leader creates as `default` on the nodes.

It must never be in an administrator's way. When another destination takes the name, it is renamed, so that its backups
stay restorable until the new ones have replaced them. When it is removed, it does not return.
"""

from collections.abc import Iterator
from itertools import count

from swarmlet.features.backup_records.records import has_backups, records_of, repositories_of
from swarmlet.features.backup_records.schedules import (
    can_store_on_nodes,
    declares_policy,
    has_automatic_backups,
    lacks_destination,
    list_stacks_with_data,
)
from swarmlet.features.backups.core.results import interrupt_run
from swarmlet.model.backups import AUTOMATIC_SETTING, DEFAULT_REPOSITORY, NODES_URL, Backup, BackupRepository
from swarmlet.model.settings import SETTINGS, Setting
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all

RETIRED_NAME = "automatic"


def wants_default_repository(state: ClusterState) -> bool:
    """Return whether to create `default` on the cluster's nodes, because a stack has data or a request needs it."""
    if not lacks_destination(state, DEFAULT_REPOSITORY) or not can_store_on_nodes(state):
        return False
    for stored in records_of(state).values():
        if stored.value.request and stored.value.request.repository == DEFAULT_REPOSITORY:
            return True
    for _, volumes, policy in list_stacks_with_data(state):
        if policy.repository == DEFAULT_REPOSITORY and (has_automatic_backups(state) or declares_policy(volumes)):
            return True
    return False


def build_retirement(state: ClusterState, repository: BackupRepository) -> Transaction:
    """Store a repository and its backups under another name, and repeat its runs. The caller reuses its name."""
    candidates = (f"{RETIRED_NAME}-{number}" if number > 1 else RETIRED_NAME for number in count(1))
    name = next(candidate for candidate in candidates if candidate not in repositories_of(state))

    def rename(backup: Backup) -> Backup:
        return backup.model_copy(update={"repository": name}) if backup.repository == repository.name else backup

    retired = repository.model_copy(update={"name": name, "former_name": repository.name, "state_changed_at": 0.0})
    steps = [build_write(retired, None)]
    for stored in records_of(state).values():
        record = stored.value
        if record.run and record.run.repository == repository.name:
            record = record.model_copy(update=interrupt_run(state, record))
        renamed = {"backups": tuple(map(rename, record.backups)), "discarded": tuple(map(rename, record.discarded))}
        steps.append(build_write(record.model_copy(update=renamed), stored))
    return merge_all(steps)


def remove_empty_retired(state: ClusterState) -> Iterator[Transaction]:
    """Yield the removal of each retired repository whose last backup has expired and was deleted."""
    for name, stored in repositories_of(state).items():
        if not stored.value.former_name or has_backups(state, name):
            continue
        discarded = list[Backup]()
        for stored_record in records_of(state).values():
            discarded += stored_record.value.discarded
        if all(backup.repository != name for backup in discarded):
            yield stored.build_delete(f"backup repository {name} has no backups left")


def build_opt_out(state: ClusterState, removed: BackupRepository) -> Transaction:
    """Turn automatic backups off if the leader would otherwise create a removed repository again."""
    if (removed.name, removed.url) != (DEFAULT_REPOSITORY, NODES_URL):
        return Transaction((), ())
    stored = state.tables[SETTINGS].objects.get(AUTOMATIC_SETTING)
    return build_write(Setting(name=AUTOMATIC_SETTING, value="false"), stored)
