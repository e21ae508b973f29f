"""Find the files that a deploy deletes or overwrites in volumes, and the files that it lacks but may not delete.

The new version need not be uploaded for that: its `Outline` is compared with the listings of the earlier versions. The
volume's disk is not read, so a file that a service has changed or deleted is counted too.
"""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.pki.envelope import KEY_BYTES, SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.images.bundles import InvalidBundle
from swarmlet.features.images.catalog.health import is_bundle_lost
from swarmlet.features.images.services import ImageServices
from swarmlet.features.volumes.core.removals import Removal, SentHistory
from swarmlet.model.bundles import (
    DIRECTORY,
    EMPTY_FILE,
    BundleIndex,
    BundleOrigin,
    Entry,
    Listing,
    Outline,
    hash_content,
)
from swarmlet.model.objects import SERVICES
from swarmlet.model.secrets import SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.seeds import find_desired_seed, list_bundle_versions

if TYPE_CHECKING:
    from swarmlet.compose.parse_context import RelativePath

READ_TIMEOUT_S = 30

EarlierListings = Mapping[str, Listing | None]
"""Listings by the digest of their bundle's manifest. None stands for an invalid one, which no node delivers."""


class RemovedFiles(NamedTuple):
    """The sorted paths of the files and links that earlier versions had, and that a deploy lacks."""

    deleted: tuple[str, ...] = ()
    untracked: tuple[str, ...] = ()
    """Those of `deleted` that need an approval."""
    kept: tuple[str, ...] = ()
    overwritten: tuple[str, ...] = ()
    """The files that it has with another content, and whose loss needs an approval too."""


async def load_earlier_listings(agent: AgentContext, paths: Mapping[str, "RelativePath"]) -> EarlierListings:
    """Read the listings that `find_removed_files` needs for a stack's changed directories.

    A listing that cannot be read now is left out, so that `find_removed_files` refuses the deploy.
    """
    state = agent.consensus.replica.state
    indexes = list[BundleIndex]()
    for name, path in paths.items():
        if path.bundle.outline is None:
            continue
        versions = _list_usable_versions(state, agent.vault, name)
        desired = find_desired_seed(state, name)
        envelopes = {version.id: agent.vault.load_envelope(state, version) for version in versions}
        is_unchanged = desired and desired.id in envelopes and _matches(envelopes[desired.id], path)
        # A directory with a database may be uploaded again although its fingerprint is the same.
        if not is_unchanged or path.bundle.database:
            indexes += map(read_index, envelopes.values())

    listings: dict[str, Listing | None] = {}
    for index in indexes:
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                listings[index.manifest] = await agent.get(ImageServices).bundles.read_listing(index)
        except InvalidBundle:
            listings[index.manifest] = None
        except (SwarmletError, OSError):  # which includes the timeout
            break
    return listings


def find_removed_files(
    state: ClusterState, vault: Vault, earlier: EarlierListings, stack: str, name: str, path: "RelativePath"
) -> RemovedFiles:
    """Return what a new version of the bundle `name` removes from its volumes. Raises `AdmissionError`."""
    service = f"{SERVICES}{stack}.{path.service}"
    outline = path.bundle.outline
    if outline is None:
        if path.bundle.index is None:  # a stored description, from which no version can be made
            return RemovedFiles()
        message = f"the description of {path.request.path} lacks its outline: use 'swarmlet deploy'"
        raise AdmissionError(AdmissionRefusal("relative-path", service, message))

    # Collect the listings of all earlier versions, oldest first. `bases` has the positions of the versions that a
    # volume may hold when the new one arrives.
    base_numbers = _find_base_numbers(state, name, path.volume)
    listings = list[Listing]()
    bases = []
    for version in _list_usable_versions(state, vault, name):
        assert version.bundle is not None
        if version.bundle.manifest not in earlier:
            message = (
                f"the files that were sent earlier for {path.request.path} cannot be listed now, so it is unknown "
                "which of them this deploy would delete: see 'swarmlet status', and try again"
            )
            raise AdmissionError(AdmissionRefusal("relative-path", service, message, RefusalKind.CONFLICT))
        if listing := earlier[version.bundle.manifest]:
            if version.version in base_numbers:
                bases.append(len(listings))
            listings.append(listing)
    return _compare(listings, bases, outline)


def read_index(envelope: SecretEnvelope) -> BundleIndex:
    """Return the index in a stored version of a bundle."""
    return BundleIndex.model_validate_json(envelope.decrypt())


def read_fingerprint(envelope: SecretEnvelope) -> str:
    """Return the fingerprint of a stored version of a bundle."""
    return envelope.value_key[KEY_BYTES:].hex()


def _matches(envelope: SecretEnvelope, path: "RelativePath") -> bool:
    return path.bundle.is_stored_as(read_fingerprint(envelope))


def _list_usable_versions(state: ClusterState, vault: Vault, name: str) -> list[SecretValue]:
    """Return a bundle's versions, oldest first, without the lost ones. No node deletes the files of those."""
    versions = []
    for version in list_bundle_versions(state, name).values():
        is_lost = version.bundle is None or is_bundle_lost(state, version.bundle)
        if not is_lost and not vault.is_data_key_missing(state, version.value_key):
            versions.append(version)
    return sorted(versions, key=lambda version: version.version)


def _find_base_numbers(state: ClusterState, name: str, volume_name: str) -> set[int]:
    """Return the numbers of the versions that a volume may have received last when the new version reaches it."""
    versions = list_bundle_versions(state, name)
    desired = find_desired_seed(state, name)
    numbers = {desired.version} if desired else set()
    for stored in state.volumes.values():
        volume = stored.value
        # The volumes of further replicas and nodes are named `VOLUME~SUFFIX`.
        if volume.name.partition("~")[0] != volume_name or volume.delivery is None:
            continue
        received = versions.get(volume.delivery.value)
        if received is None:
            continue
        numbers.add(received.version)
        # The volume's node may be merging any version on its way to the desired one.
        if desired:
            numbers.update(range(received.version, desired.version))
    return numbers


def _compare(listings: list[Listing], bases: list[int], outline: Outline) -> RemovedFiles:
    """Classify the files that the versions at the positions `bases` have, and that the outlined version lacks."""
    history = SentHistory(listings)
    present_hashes = outline.unpack_hashes()
    database_paths = set[str]()  # a merge never touches these
    for listing in listings:
        database_paths.update(entry.path for entry in listing.entries if entry.is_database)

    paths: dict[Removal, set[str]] = {removal: set() for removal in Removal}
    for base in bases:
        for entry in listings[base].entries:
            if entry.signature == DIRECTORY or entry.path in database_paths or entry.short_hash in present_hashes:
                continue
            deletable = history.find_deletable(entry.identity, base, len(listings), outline.origin)
            paths[deletable.get(base, Removal.KEPT)].add(entry.path)

    # If the volumes differ, report the worse outcome.
    deleted = paths[Removal.DELETED] | paths[Removal.NEEDS_APPROVAL]
    return RemovedFiles(
        deleted=tuple(sorted(deleted)),
        untracked=tuple(sorted(paths[Removal.NEEDS_APPROVAL])),
        kept=tuple(sorted(paths[Removal.KEPT] - deleted)),
        overwritten=tuple(sorted(_find_overwritten(listings, bases, outline, history) - database_paths)),
    )


def _find_overwritten(listings: list[Listing], bases: list[int], outline: Outline, history: SentHistory) -> set[str]:
    """Return the paths whose content the outlined version would replace, and which may be its only copies."""
    if not outline.content_hashes:
        return set()
    present_hashes = outline.unpack_hashes()
    content_hashes = outline.unpack_content_hashes()
    overwritten = set()
    # A volume also has the files that it has kept from versions before its last.
    newest_entries: dict[str, Entry] = {}
    for position, listing in enumerate(listings):
        newest_entries.update((entry.path, entry) for entry in listing.entries)
        if position not in bases:
            continue
        # Nobody edits a database by hand. If one has changed, a program has run on this copy, as under Docker.
        databases = [entry for entry in listing.entries if entry.is_database and entry.short_hash in present_hashes]
        has_program_run = any(entry.content_hash not in content_hashes for entry in databases)
        author = BundleOrigin() if has_program_run else outline.origin
        for entry in newest_entries.values():
            if entry.short_hash not in present_hashes or entry.content_hash in content_hashes:
                continue
            is_emptied = hash_content(entry.path, EMPTY_FILE) in content_hashes
            if history.is_overwrite_a_loss(entry, author, is_emptied=is_emptied):
                overwritten.add(entry.path)
    return overwritten
