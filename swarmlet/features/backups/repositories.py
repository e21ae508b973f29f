"""Opens the restic repositories within a backup repository, and saves and fetches the cluster state there.

A saved state is a cluster backup whose header also has the data keys. The repository's main password is therefore
enough to restore the cluster with its secrets.

The files of pushed images are a snapshot of their own, which all saved states with the same images share.
"""

import asyncio
import hashlib
import json
import tempfile
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, Callable, Container, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path

from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.backups.core.access import derive_password, volume_path
from swarmlet.features.backups.core.listings import Location, merge_listings
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.core.retention import select_expired
from swarmlet.features.backups.dumps import Write
from swarmlet.features.backups.node_repository import open_bridge
from swarmlet.features.backups.restic import COMPLETE, PRIVATE_TMP, Restic, Snapshot, locate, open_restic
from swarmlet.features.images.backup import stream_files
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.migrations.v1.repositories import convert_backup_tag, derive_volume_password
from swarmlet.model.backups import Backup, RepositoryAccess, Retention, VolumeBackups
from swarmlet.model.ids import NodeId
from swarmlet.outbound.rules import OutboundRules

STATE_FILE = "cluster.backup"
DUMP_FILE = "dump"
RECORD_TAG = "record"
SEQUENCE_TAG = "sequence"
"""The tag whose counter orders saved states.

With timestamps, a state from a leader whose clock is ahead would seem newer than the states saved after it.
"""
SET_TAG = "set"
"""The first state that is saved after a set of backups has the tag `set=ID`, and is kept for as long as that set."""
# A saved state has the tag `images=ID`, and the restic snapshot with its image files has the tag `holds=ID`.
IMAGES_FILE = "images"
NEEDS_IMAGES_TAG = "images"
HOLDS_IMAGES_TAG = "holds"


@asynccontextmanager
async def open_repository(
    network: PeerNetwork, outbound: OutboundRules, name: str, access: RepositoryAccess, path: str, node: NodeId
) -> AsyncGenerator[Restic, None]:
    """Open the restic repository at a path, on a node if one is given. `access` has that path's password."""
    async with AsyncExitStack() as stack:
        located = locate(access, path)
        if node:
            url = await stack.enter_async_context(open_bridge(network, node, name, path))
            located = RepositoryAccess(url=url, password=access.password)
        yield await stack.enter_async_context(open_restic(outbound, located))


@asynccontextmanager
async def open_volume_repository(
    network: PeerNetwork,
    outbound: OutboundRules,
    access: RepositoryAccess,
    record: VolumeBackups,
    repository: str,
    node: NodeId,
) -> AsyncGenerator[Restic, None]:
    """Open a volume's restic repository. `access` has the main password."""
    volume_access = await derive_access(access, record)
    async with open_repository(network, outbound, repository, volume_access, volume_path(record), node) as restic:
        accept_earlier_password(restic, access, record)
        yield restic


def accept_earlier_password(restic: Restic, access: RepositoryAccess, record: VolumeBackups) -> None:
    """Let restic also open a volume's repository that an earlier version has made. `access` has the main password."""

    async def derive() -> str:
        return derive_volume_password(access.password, volume_path(record))

    restic.fall_back_to(derive)


async def derive_access(access: RepositoryAccess, record: VolumeBackups) -> RepositoryAccess:
    """Return an access with the password of a volume's restic repository in place of the main one."""
    password = await asyncio.to_thread(derive_password, access.password, volume_path(record))
    return access.model_copy(update={"password": password})


def format_backup_tag(backup: Backup) -> str:
    """Return the tag from which `list_backups` rebuilds a backup's record."""
    # Without its defaults, an older release can read a backup that uses nothing new.
    fields = backup.model_dump_json(exclude={"repository", "copies", "test"}, exclude_defaults=True)
    return f"{RECORD_TAG}={urlsafe_b64encode(fields.encode()).decode()}"


async def list_backups(restic: Restic, repository: str, node: NodeId) -> list[Backup]:
    """List the complete backups in a volume's restic repository, oldest first, each with only that copy."""
    backups = []
    for snapshot in await restic.list_snapshots():
        if COMPLETE not in snapshot.tags:
            continue
        with suppress(ValueError, TypeError):  # skip a snapshot that swarmlet did not create
            fields = convert_backup_tag(json.loads(urlsafe_b64decode(snapshot.value_of(RECORD_TAG))), snapshot.id)
            fields_not_in_tag = {"repository": repository, "copies": {node: snapshot.id}, "test": None}
            # A backup with the additional fields of a later version is not missing.
            backups.append(Backup.model_validate({**fields, **fields_not_in_tag}, extra="ignore"))
    return backups


async def add_unrecorded_backups(
    records: Sequence[VolumeBackups],
    repository: str,
    nodes: Sequence[NodeId],
    open_volume: Callable[[VolumeBackups, NodeId], AbstractAsyncContextManager[Restic]],
) -> list[VolumeBackups]:
    """Return a saved state's records of one stack with the backups and copies that the repository has now."""
    listings = {}
    for record in records:
        for node in nodes:
            with suppress(BackupFailed):  # the restore reports an unreadable repository later, if it needs it
                async with open_volume(record, node) as restic:
                    listings[Location(record.name, repository, node)] = await list_backups(restic, repository, node)
    return merge_listings(records, listings)


async def save_images(
    restic: Restic, cluster: str, distributor: Distributor, files: Mapping[str, str]
) -> tuple[str, list[str]]:
    """Store the image files for a saved cluster state, unless the repository already has the same set of files.

    Returns the id of the set, and the digests of the files that no node could provide.
    """
    images_id = hashlib.sha256(" ".join(sorted(files)).encode()).hexdigest()[:32]
    missing = list[str]()  # `stream_files` appends to it while `produce` runs

    async def produce(write: Write) -> None:
        async with aclosing(stream_files(distributor, files, missing)) as chunks:
            async for chunk in chunks:
                await write(chunk)

    await restic.prepare()
    stored_images = _select_image_snapshots(await restic.list_snapshots(), cluster)
    if images_id not in {image.value_of(HOLDS_IMAGES_TAG) for image in stored_images}:
        snapshot, _ = await restic.store_stream(IMAGES_FILE, f"{cluster}.images", produce)
        if missing:
            # Name an incomplete set after its snapshot. The next save then finds no set to reuse, and tries again.
            images_id = snapshot[:32]
        await restic.run("tag", f"--add={HOLDS_IMAGES_TAG}={images_id}", snapshot)
    return images_id, missing


async def fetch_images(restic: Restic, state: Snapshot, write: Write) -> None:
    """Pass the stream of a saved state's image files to `write`, if it has any."""
    if images_id := state.value_of(NEEDS_IMAGES_TAG):
        image_snapshots = []
        for snapshot in await restic.list_snapshots():
            if snapshot.value_of(HOLDS_IMAGES_TAG) == images_id:
                image_snapshots.append(snapshot)
        if image_snapshots:  # otherwise the caller reports the images as missing
            await restic.read_stream(image_snapshots[-1].id, IMAGES_FILE, write)


def _select_image_snapshots(snapshots: Iterable[Snapshot], cluster: str) -> list[Snapshot]:
    return [snapshot for snapshot in snapshots if snapshot.host == f"{cluster}.images"]


async def save_state(
    restic: Restic,
    cluster: str,
    stacks: Iterable[str],
    set_ids: Iterable[str],
    chunks: Iterable[bytes],
    images_id: str = "",
) -> None:
    """Store a backup of the cluster state, tagged with the names of its stacks, and delete the expired saved states.

    `set_ids` are all sets of backups that the repository keeps.
    """

    async def produce(write: Write) -> None:
        for chunk in chunks:
            await write(chunk)
            await asyncio.sleep(0)

    await restic.prepare()
    earlier_states = await restic.list_snapshots()
    sequence = 1 + max(map(_sequence_of, earlier_states), default=0)
    snapshot, _ = await restic.store_stream(STATE_FILE, cluster, produce)
    tags = [f"{SEQUENCE_TAG}={sequence}", f"{NEEDS_IMAGES_TAG}={images_id}"]
    for stack in stacks:
        tags.append(f"stack={stack}")
    kept_set_tags = {f"{SET_TAG}={set_id}" for set_id in set_ids}
    new_set_tags = kept_set_tags.difference(*(state.tags for state in earlier_states))
    await restic.mark_complete(snapshot, *tags, *sorted(new_set_tags))
    await _delete_expired_states(restic, cluster, kept_set_tags)


async def _delete_expired_states(restic: Restic, cluster: str, kept_set_tags: Container[str]) -> None:
    """Delete a cluster's expired and incomplete states, and the image files that no remaining state needs."""
    snapshots = await restic.list_snapshots()
    own_states = sorted((snapshot for snapshot in snapshots if snapshot.host == cluster), key=_sequence_of)
    # Apply the default retention, but keep the newest state with each stack, so that a removed stack can be restored.
    # Also keep the state of each kept set, which has the services, secrets and images that ran on that data.
    times_of_complete = {}
    newest_by_tag = {}
    for state in own_states:
        if COMPLETE in state.tags:
            times_of_complete[state.id] = state.created_at
        for tag in state.tags:
            # The remaining tags are `stack=NAME` and `complete`. The latter protects the newest state of all.
            if tag in kept_set_tags or not tag.startswith((SEQUENCE_TAG, NEEDS_IMAGES_TAG, f"{SET_TAG}=")):
                newest_by_tag[tag] = state.id
    incomplete = {state.id for state in own_states} - times_of_complete.keys()
    expired = (select_expired(times_of_complete, Retention()) - set(newest_by_tag.values())) | incomplete

    # Find the snapshots of image files that no remaining state refers to.
    needed_image_ids = set()
    for snapshot in snapshots:
        images_id = snapshot.value_of(NEEDS_IMAGES_TAG)
        if images_id and snapshot.id not in expired:
            needed_image_ids.add(images_id)
    unneeded_image_snapshots = set()
    for image in _select_image_snapshots(snapshots, cluster):
        if image.value_of(HOLDS_IMAGES_TAG) not in needed_image_ids:
            unneeded_image_snapshots.add(image.id)

    if expired or unneeded_image_snapshots:
        await restic.forget(expired | unneeded_image_snapshots)


async def find_state(restic: Restic, stack: str = "", snapshot_id: str = "", set_id: str = "") -> Snapshot:
    """Return the newest saved cluster state, among those with a stack or an id if one is given.

    With `set_id`, return the first state that was saved here after that set of backups. If several nodes have one, the
    oldest is the right one, since a node that joins a repository later tags its first state with all earlier sets.
    """
    tags = {COMPLETE, f"stack={stack}"} if stack else {COMPLETE}
    if set_id:
        tags.add(f"{SET_TAG}={set_id}")
    states = [snapshot for snapshot in await restic.list_snapshots() if tags.issubset(snapshot.tags)]
    candidates = [snapshot for snapshot in states if snapshot_id in ("", snapshot.id)]
    if not candidates:
        subject = f"stack {stack}" if stack else "a cluster"
        alternatives = f"; it has {', '.join(snapshot.id for snapshot in states)}" if states else ""
        raise BackupFailed(f"the repository has no such backup of {subject}{alternatives}")
    # Among equal sequence numbers, `max` returns the first, so reverse the list to get the latest.
    return max(reversed(candidates), key=_sequence_of)


def _sequence_of(snapshot: Snapshot) -> int:
    return int(snapshot.value_of(SEQUENCE_TAG) or 0)


@asynccontextmanager
async def fetch_state(restic: Restic, snapshot: Snapshot) -> AsyncGenerator[Path, None]:
    """Yield a saved cluster state as a backup file. It has plaintext keys, so it is kept in memory."""
    with tempfile.NamedTemporaryFile(prefix="swarmlet-", dir=PRIVATE_TMP) as file:

        async def write(chunk: bytes) -> None:
            file.write(chunk)

        await restic.read_stream(snapshot.id, STATE_FILE, write)
        file.flush()
        yield Path(file.name)
