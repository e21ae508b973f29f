"""Asks upstream registries for tags and digests, and records the answers. Only voters do this.

A check lists tags and sends HEAD requests, which Docker Hub does not count as pulls. Manifests are read only for an
update that a user looks at, or that is about to be applied. Layers are left to its scan or its rehearsal.
"""

import asyncio
import re
from collections.abc import Collection
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

import msgspec

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.transactions import commit_change
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.manifests import compute_digest, config_of
from swarmlet.features.images.catalog.queries import find_image, find_manifest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.signing.signatures import ImageUnverified
from swarmlet.features.images.upstream.client import UpstreamClient
from swarmlet.features.updates.core import channels, watches
from swarmlet.features.updates.core.candidates import Change
from swarmlet.features.updates.core.watches import Usage
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import DIGEST_PATTERN, ImageReference
from swarmlet.model.images import ImageManifest
from swarmlet.model.policy import VulnerabilityAction
from swarmlet.model.scans import IMAGE_SCANS, ScanStatus
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.updates import REPOSITORY_WATCHES, ChannelSighting, RepositoryWatch
from swarmlet.node.registries.errors import ImageNotFound, UpstreamError, UpstreamUnavailable
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.policies.requirements import signers_for_image
from swarmlet.workloads.admission.policies.vulnerabilities import assess_image, get_vulnerability_policy

CHECK_TIMEOUT_S = 60.0
LOGIN_REQUESTS = 2
"""Most registries need a request for their challenge, and one for a token."""
CONFIG_BYTES_MAX = 1 << 20
FIRST_IMAGE_AT = 1_357_000_000.0
"""Early 2013. Reproducible builds claim to be older than any container image."""


class _ImageConfig(msgspec.Struct):
    created: datetime | None = None


class _Findings(NamedTuple):
    """The result of a check."""

    digests: dict[str, str]
    """By tag to remember."""
    channels: tuple[ChannelSighting, ...]
    request_count: int


class _DigestReader:
    """Looks up the digests of a repository's tags, each at most once."""

    def __init__(self, client: UpstreamClient) -> None:
        self._client = client
        self.digests: dict[str, str] = {}

    async def read(self, tag: str) -> str:
        """Return a tag's digest, or "" if the registry lacks the tag. Raises `UpstreamError`."""
        if tag not in self.digests:
            try:
                self.digests[tag] = await _look_up_digest(self._client, tag)
            except ImageNotFound:  # a tag may be deleted at any time, also the one that a service runs
                self.digests[tag] = ""
        return self.digests[tag]


async def check_repository(
    agent: AgentContext, repository: str, *, is_thorough: bool, extra_tag: str = ""
) -> UpstreamError | None:
    """Record what a repository offers for the tags that services run. Return the error that was recorded, if any.

    Args:
        is_thorough: Also look up the digests of the newer versions that are known already.
        extra_tag: A version to remember even if it is not the newest of its kind.
    """
    state = agent.consensus.replica.state
    usage = watches.list_usages(state).get(repository)
    if usage is None:
        return None
    began_at = agent.clocks.now()
    findings = _Findings({}, (), 0)
    failure = None
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            watch = watches.get_watch(state, repository)
            findings = await _read_repository(agent, watch, usage, is_thorough, extra_tag)
    except UpstreamError as error:
        failure = error
    except TimeoutError:
        failure = UpstreamUnavailable(f"{repository.partition('/')[0]} did not respond in time")

    def build(state: ClusterState) -> Transaction:
        watch = watches.get_watch(state, repository)
        if watch.checked_at > began_at:
            return Transaction((), ())  # a later check has overtaken this one
        if failure is None:
            watch = watch.model_copy(update={"channels": findings.channels})
            checked = watches.record_check(watch, usage, findings.digests, findings.request_count, began_at)
            return _build_watch_write(state, checked)
        return _build_watch_write(state, watches.record_failure(watch, usage, str(failure), agent.clocks.now()))

    await commit_change(agent, build, on_submit=lambda _: None)
    return failure


async def inspect_change(agent: AgentContext, change: Change) -> None:
    """Put a new image's manifests into the cluster's cache, and record when it and the old one were built.

    Raises `SwarmletError`.
    """
    images = agent.get(ImageServices)
    image = change.image
    resolved = await images.resolver.resolve(change.new_name)
    if change.sighting.built_at is not None:
        return
    build_times = {(image.tag, image.digest): await _read_creation_time(agent, resolved.manifest)}
    old_image = change.member.image
    old_manifest = find_image(agent.consensus.replica.state, old_image)
    if old_manifest is not None:
        with suppress(SwarmletError):  # its registry may no longer have its configuration
            build_times[old_image.tag, old_image.digest] = await _read_creation_time(agent, old_manifest)

    def build(state: ClusterState) -> Transaction:
        watch = watches.get_watch(state, image.repository)
        sightings = []
        for sighting in watch.sightings:
            built_at = build_times.get((sighting.tag, sighting.digest))
            is_plausible = built_at is not None and FIRST_IMAGE_AT < built_at <= agent.clocks.now()
            inspected = sighting.model_copy(update={"built_at": built_at if is_plausible else 0.0})
            sightings.append(sighting if built_at is None else inspected)
        return _build_watch_write(state, watch.model_copy(update={"sightings": tuple(sightings)}))

    await commit_change(agent, build, on_submit=lambda _: None)


async def fetch_signatures(agent: AgentContext, stack: StackName, change: Change) -> None:
    """Record the signatures that admission will need, so that an outage does not count against the image.

    Raises:
        UpstreamError: If the registry does not deliver them. A missing or false signature is left to admission.
    """
    image = change.image
    signers = signers_for_image(image, effective_policy(agent.consensus.replica.state, stack).signers)
    keys = [signer.public_key for signer in signers]
    with suppress(ImageUnverified):
        await agent.get(ImageServices).resolver.resolve(change.new_name, keys)


async def request_scan(agent: AgentContext, stack: StackName, change: Change) -> None:
    """Have an inspected image scanned, if admission needs that or the running image has something to fix."""
    new = change.image

    def build(state: ClusterState) -> Transaction:
        now = agent.clocks.now()
        action = get_vulnerability_policy(state, stack).action
        is_vulnerable = assess_image(state, change.old_name, now).status is ScanStatus.VULNERABLE
        is_useful = action is VulnerabilityAction.BLOCK or (is_vulnerable and action is not VulnerabilityAction.IGNORE)
        assessment = assess_image(state, change.new_name, now)
        scan = assessment.scan
        if not is_useful or scan is None or scan.requested_by or assessment.status is not ScanStatus.PENDING:
            return Transaction((), ())
        stored = state.tables[IMAGE_SCANS].objects.get(f"{new.repository}@{new.digest}")
        return build_write(scan.model_copy(update={"requested_by": (stack,)}), stored, f"scan an update of {stack}")

    await commit_change(agent, build, on_submit=lambda _: None)


async def _read_repository(
    agent: AgentContext, watch: RepositoryWatch, usage: Usage, is_thorough: bool, extra_tag: str
) -> _Findings:
    """Look up the channels, and the digest of each tag to remember. Raises `UpstreamError`."""
    image = ImageReference.parse(watch.repository)
    assert image is not None, "services run it"
    now = agent.clocks.now()
    known_digests = {sighting.tag: sighting.digest for sighting in watch.sightings}
    async with agent.get(ImageServices).upstream.open(image) as client:
        reader = _DigestReader(client)
        listed_tags: Collection[str] = ()
        page_count = 0
        if watches.needs_tag_list(usage):
            listed_tags, page_count = await client.list_tags()

        found_channels = {channel.tag: channel for channel in watch.channels if channel.tag in listed_tags}
        # Other services may run versions that an earlier search has left out.
        searches_again = is_thorough or usage.tags != set(watch.followed_tags)
        for tag in await asyncio.to_thread(channels.select_channels, usage.tags, listed_tags):
            earlier = found_channels.pop(tag, None)
            if found := await _read_channel(reader, tag, earlier, usage, listed_tags, searches_again=searches_again):
                found_channels[tag] = await asyncio.to_thread(channels.record_channel, earlier, found, listed_tags, now)
        watch = watch.model_copy(update={"channels": tuple(found_channels.values()), "checked_at": now})

        tags = await asyncio.to_thread(watches.select_tags, watch, usage, listed_tags)
        if extra_tag in listed_tags:
            tags.add(extra_tag)
        digests = {}
        for tag in sorted(tags):
            if tag in known_digests and tag not in usage.tags and not is_thorough:
                digests[tag] = known_digests[tag]
            elif digest := await reader.read(tag):
                digests[tag] = digest
    return _Findings(digests, watch.channels, LOGIN_REQUESTS + page_count + len(reader.digests))


async def _read_channel(
    reader: _DigestReader,
    tag: str,
    earlier: ChannelSighting | None,
    usage: Usage,
    listed_tags: Collection[str],
    *,
    searches_again: bool,
) -> ChannelSighting | None:
    """Return the version that a channel names, or None if the channel is gone. Raises `UpstreamError`.

    Args:
        searches_again: Compare the versions even if the channel has not moved since a search that found none.
    """
    digest = await reader.read(tag)
    if not digest:
        return None
    if earlier is not None and earlier.digest == digest and (earlier.version or not searches_again):
        return ChannelSighting(tag=tag, digest=digest, version=earlier.version)
    for version in await asyncio.to_thread(channels.list_possible_versions, earlier, usage.tags, listed_tags):
        if await reader.read(version) == digest:
            return ChannelSighting(tag=tag, digest=digest, version=version)
    return ChannelSighting(tag=tag, digest=digest)


async def _look_up_digest(client: UpstreamClient, tag: str) -> str:
    digest = await client.peek_digest(tag)
    if re.fullmatch(DIGEST_PATTERN, digest):
        return digest
    return compute_digest(await client.fetch("manifests", tag))  # some registries do not answer HEAD


async def _read_creation_time(agent: AgentContext, manifest: ImageManifest) -> float:
    """Return the time in the configuration of an image, or of the first cached platform of an index; else 0."""
    state = agent.consensus.replica.state
    children = (find_manifest(state, manifest.repository, child.digest) for child in manifest.children)
    config = config_of(next(filter(None, children), manifest))
    if config is None:
        return 0.0
    distributor = agent.get(ImageServices).distributor
    content = await distributor.read_bytes(manifest.repository, config.digest, CONFIG_BYTES_MAX)
    with suppress(msgspec.DecodeError, ValueError, OverflowError, RecursionError):
        created = msgspec.json.decode(content, type=_ImageConfig).created
        return created.timestamp() if created else 0.0
    return 0.0


def _build_watch_write(state: ClusterState, watch: RepositoryWatch) -> Transaction:
    stored = state.tables[REPOSITORY_WATCHES].objects.get(watch.repository)
    return build_write(watch, stored, f"check {watch.repository} for updates")
