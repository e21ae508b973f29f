"""Choosing the release to install on new nodes. It must be the cluster's release, so that versions never mix."""

import shutil
from collections.abc import Collection
from functools import partial
from pathlib import Path

from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.release import Release, Target, build_release, read_release
from swarmlet.features.machines.release.cache import cached
from swarmlet.features.machines.release.upload import download_release, upload_release
from swarmlet.model.releases.archives import StoredRelease


def select_release(
    client: ApiClient, current: StoredRelease | None, targets: Collection[Target], file: Path | None
) -> Release:
    """Return the archive to install: `file`, the cluster's current one, or else one built from this program.

    Raises `SwarmletError` if that archive contains different code from the cluster's release.
    """
    stored_targets = {Target(*target) for target in current.targets} if current else set()
    if file is None and current is not None and set(targets) <= stored_targets:
        return download_release(client, current)
    release = read_release(file) if file else build_release({*targets, *stored_targets})
    if current is not None and release.id != current.id:
        source = str(file) if file else "its archive lacks the wheels for a new host, and this program"
        remedy = f"pass an archive of {current.id} with --release, or upgrade the cluster first"
        raise ActionFailed("OtherRelease", f"the cluster runs {current.id}, but {source} is {release.id}: {remedy}")
    return release


def publish_release(client: ApiClient, release: Release) -> None:
    """Store a release as the cluster's current one, for the hosts that join later."""
    upload_release(client, release, make_current=True)
    # The next `machine add` finds it under this name, instead of downloading it again.
    cached("archives", f"swarmlet-{release.digest}.tar", partial(shutil.copyfile, release.path))
