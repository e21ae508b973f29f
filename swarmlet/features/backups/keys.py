"""The encrypted credentials and main passwords of repositories. Only voters can read them."""

import asyncio
import secrets

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.core.access import derive_password_id
from swarmlet.features.backups.core.automatic import build_retirement
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.model.backups import BackupRepository, RepositoryAccess
from swarmlet.model.frozen import decode, encode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all


def new_password() -> str:
    """Return a random main password."""
    return secrets.token_hex(24)


def decrypt_access(state: ClusterState, vault: Vault, repository: BackupRepository) -> RepositoryAccess:
    """Return a repository's credentials and main password. Raises `SecretUndecryptable`."""
    return decode(RepositoryAccess, vault.decrypt(state, repository.access))


async def build_repository(
    state: ClusterState, vault: Vault, name: str, access: RepositoryAccess, **flags: bool
) -> Transaction:
    """Return the transaction that creates a repository or replaces its location and credentials."""
    password_id = await asyncio.to_thread(derive_password_id, access.password, name)
    data_key, encrypt = vault.prepare_encryption(state)
    stored = repositories_of(state).get(name)
    former = stored.value if stored else None
    steps = [data_key]
    is_other_location = former is not None and (former.url, former.password_id) != (access.url, password_id)
    if former and former.is_automatic and not former.former_name and is_other_location:
        steps.append(build_retirement(state, former))
        former = None

    # Reset `state_failed_at`, so that a failed save of the cluster state is retried at once with the new settings.
    fields = {"url": access.url, "access": encrypt(encode(access)), "state_failed_at": 0.0, "is_automatic": False}
    fields |= {"password_id": password_id, **flags}
    # Remember the former location, where the existing backups stay if the repository moves to S3 or SFTP.
    if former and former.is_on_nodes:
        fields["url_on_nodes"] = former.url
    if is_other_location:
        fields["state_saved_at"] = 0.0  # the new location has no saved state yet
    repository = BackupRepository.model_validate({**dict(former or {}), "name": name, **fields})
    return merge_all([build_write(repository, stored), *steps], f"set backup repository {name} to {access.url}")


def find_repository_by_password(
    saved: ClusterState, vault: Vault, access: RepositoryAccess, name: str
) -> BackupRepository:
    """Return the repository of a saved state that `access` opens, preferring the same URL and then the same name."""
    matching = []
    for stored in repositories_of(saved).values():
        repository = stored.value
        if vault.is_data_key_missing(saved, repository.access):
            continue
        if decrypt_access(saved, vault, repository).password == access.password:
            matching.append(repository)
    if not matching:
        raise BackupFailed("the saved cluster state has no repository with this password")
    return max(matching, key=lambda repository: (repository.url == access.url, repository.name == name))
