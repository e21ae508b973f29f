"""Decides when the cluster state is saved in a repository.

Every repository gets it after each of its backups. `default` also gets it daily, and soon after a change that a person
would have to repeat after a restore, such as a deployment or a secret.
"""

from math import inf

from swarmlet.features.backup_records.records import list_backups_in
from swarmlet.features.backup_records.schedules import has_automatic_backups
from swarmlet.features.backups.core.scheduler import CLOCK_SKEW_MAX_S, RETRY_DELAY_S
from swarmlet.model import images
from swarmlet.model.alerts import RECEIVERS
from swarmlet.model.backups import DEFAULT_REPOSITORY, BackupRepository
from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES
from swarmlet.model.deployments import DEPLOYMENTS
from swarmlet.model.git import GIT_KEYS, GIT_SOURCES
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.oidc import OIDC
from swarmlet.model.policy import POLICIES
from swarmlet.model.secrets import RECIPIENTS, SECRET_VALUES, SECRETS
from swarmlet.model.settings import SETTINGS
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import VOLUMES

STATE_INTERVAL_S = 24 * 3600.0
CHANGE_DELAY_S = 30.0
"""The changes within this time are saved together, since each save runs restic, and may read all pushed images."""
DEPLOYMENT_DELAY_S = 300.0
"""The delay while a deployment is under way, whose outcome would need another save."""
WATCHED_KINDS = (
    STACKS,
    DEPLOYMENTS,
    SERVICES,
    STACK_VARIABLES,
    SECRETS,
    SECRET_VALUES,
    VOLUMES,
    GIT_SOURCES,
    GIT_KEYS,
    images.IMAGE_TAGS,
    images.REGISTRY_LOGINS,
    CERTIFICATES,
    ACCOUNTS,
    POLICIES,
    SETTINGS,
    OIDC,
    RECEIVERS,
    RECIPIENTS,
)
"""The kinds of objects whose changes are saved soon. The others are derived, or change too often, like job runs."""


def summarize_changes(state: ClusterState) -> str:
    """Return a text that changes whenever an object of `WATCHED_KINDS` is written or deleted."""
    # A write raises the newest revision, and a deletion without a write lowers the count.
    newest_revision = 0
    count = 0
    for prefix in WATCHED_KINDS:
        for stored in state.tables[prefix].objects.values():
            newest_revision = max(newest_revision, stored.revision)
            count += 1
    return f"{newest_revision}/{count}"


def has_unnoticed_changes(state: ClusterState, repository: BackupRepository) -> bool:
    """Return whether a repository's saved state lacks changes, and `state_changed_at` does not say so yet."""
    if repository.is_read_only or repository.state_changed_at or not _follows_changes(state, repository):
        return False
    return repository.saved_changes != summarize_changes(state)


def find_save_time(state: ClusterState, repository: BackupRepository, now: float) -> float:
    """Return the Unix time at which the cluster state must next be saved in a repository; infinity for never."""
    if repository.is_read_only:
        return inf

    def wait_from(start: float, delay_s: float) -> float:
        """Return the end of a delay. A start far in the future comes from a wrong clock, and delays nothing."""
        return now if start > now + CLOCK_SKEW_MAX_S else start + delay_s

    times = [now if repository.state_outdated_at else inf]
    if _follows_changes(state, repository):
        times.append(wait_from(repository.state_saved_at, STATE_INTERVAL_S))
    if repository.state_changed_at:
        delay_s = DEPLOYMENT_DELAY_S if _is_deploying(state) else CHANGE_DELAY_S
        times.append(wait_from(repository.state_changed_at, delay_s))
    return max(min(times), wait_from(repository.state_failed_at, RETRY_DELAY_S))


def _follows_changes(state: ClusterState, repository: BackupRepository) -> bool:
    """Return whether a repository gets the state between its backups too."""
    if repository.name != DEFAULT_REPOSITORY:
        return False
    if not repository.is_automatic:
        return True
    # The nodes have the state anyway. They need a saved one only to go with backups that are still being made.
    is_on = has_automatic_backups(state)
    return any(is_on or not backup.is_unasked for backup in list_backups_in(state, repository.name))


def _is_deploying(state: ClusterState) -> bool:
    """Return whether a deployment is changing a stack. One that is being built or awaits approval is not."""
    for stored in state.tables[DEPLOYMENTS].objects.values():
        status = stored.value.status
        if not status.is_outcome and not status.is_waiting:
            return True
    return False
