"""Transfers of release archives to and from the cluster. They need the admin role.

`python -m swarmlet.features.machines.release.upload FILE` gives an archive's content to this host's agent.
"""

import sys
from pathlib import Path

from swarmlet.api.relay import find_api_socket
from swarmlet.client.blocking import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.images.client.protocol import Descriptor, Repository
from swarmlet.features.machines.endpoints import RECORD_RELEASE
from swarmlet.features.machines.release import Release, read_release
from swarmlet.features.machines.release.cache import cached
from swarmlet.features.machines.schema.releases import ReleaseRequest
from swarmlet.model.releases.archives import RELEASE_REPOSITORY, StoredRelease


def upload_release(client: ApiClient, release: Release, *, make_current: bool = False) -> StoredRelease:
    """Store an archive in the cluster, unless it is there already. Safe to repeat.

    `make_current` sets the cluster's first release, or replaces it with an archive of the same code.
    """
    _upload_content(client, release)
    stored = client.call(RECORD_RELEASE, body=ReleaseRequest(digest=release.digest, make_current=make_current)).uploaded
    assert stored is not None
    return stored


def download_release(client: ApiClient, release: StoredRelease) -> Release:
    """Download and verify one of the cluster's archives, or return it from the user's cache."""

    def write(path: Path) -> None:
        blob = Descriptor("", f"sha256:{release.digest}", release.size_bytes)
        with path.open("wb") as file:
            file.writelines(Repository(client, RELEASE_REPOSITORY).read_blob(blob))

    path = cached("archives", f"swarmlet-{release.digest}.tar", write)
    archive = read_release(path)
    if archive.digest != release.digest:
        raise ActionFailed("BadDigest", f"{path} is damaged: delete it, and try again")
    return archive


def _upload_content(client: ApiClient, release: Release) -> None:
    repository = Repository(client, RELEASE_REPOSITORY)
    blob = Descriptor("", f"sha256:{release.digest}", release.path.stat().st_size)
    if not repository.has_blob(blob.digest):
        with release.path.open("rb") as file:
            repository.upload_blob(blob, file, lambda _done_bytes: None)


if __name__ == "__main__":
    _upload_content(ApiClient(f"unix://{find_api_socket()}"), read_release(Path(sys.argv[1])))
