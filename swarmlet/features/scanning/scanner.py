"""Carry out the steps that `planning` chooses, one at a time, and store their results and failures."""

import asyncio
import json
import time
from collections.abc import Callable, Iterable
from contextlib import aclosing
from pathlib import Path

import structlog

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.errors import SwarmletError
from swarmlet.features.images.artifacts import describe, upload_artifact
from swarmlet.features.images.catalog.changes import build_manifest_record, build_tag
from swarmlet.features.images.catalog.manifests import INDEX_TYPES, parse_manifest
from swarmlet.features.images.catalog.queries import digests_of, find_manifest, referrers_of, require_manifest
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.scanning import artifacts
from swarmlet.features.scanning.artifacts import DATABASE_REPOSITORY
from swarmlet.features.scanning.download import download_database
from swarmlet.features.scanning.planning import (
    Action,
    Step,
    build_scanner_update,
    build_takeover,
    count_failure,
    end_turn,
    list_architectures,
    may_scan,
    plan_next_step,
)
from swarmlet.features.scanning.reports import list_vulnerabilities, summarize_reports
from swarmlet.features.scanning.schema import CYCLONEDX
from swarmlet.features.scanning.tools import (
    DatabaseTooNew,
    NoRoom,
    ScanFailed,
    ScannerUnavailable,
    ScanTools,
    UnpackedDatabase,
)
from swarmlet.model.frozen import FieldOf
from swarmlet.model.images import ImageManifest
from swarmlet.model.scans import ImageScan, PlatformScan, ScannerState, ScanReport, VulnerabilityDatabase
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.admission.policies.vulnerabilities import get_scanner_state

PLANNING_PAUSE_S = 0.5
"""The shortest pause between planning passes, which limits their cost when the cluster state changes often."""
IDLE_S = 60.0
"""The longest pause between planning passes, which bounds the time to take over from a failed scanner node."""
INTERRUPTED_PAUSE_S = 10.0
COMMIT_ATTEMPTS_MAX = 10
PLATFORMS_MAX = 8
UNPACKED_FACTOR = 2
"""The disk space for a scan, as a multiple of the image's size: syft needs the layers and their unpacked content."""
IMAGE_TIMEOUT_S = 900
"""The time limit for downloading and scanning all platforms of one image. Other stacks' scans wait meanwhile."""

log = structlog.get_logger()


class Scanner:
    """Scans images and updates the database while this node is the cluster's scanner."""

    def __init__(
        self,
        consensus: Consensus,
        membership: Memberlist,
        clocks: VoterClocks,
        distributor: Distributor,
        tools: ScanTools,
        outbound: OutboundRules,
        url: str,
    ) -> None:
        """`url` is where the database is downloaded from. Empty disables downloads."""
        self._consensus = consensus
        self._membership = membership
        self._distributor = distributor
        self._clocks = clocks
        self._outbound = outbound
        self.tools = tools
        self.url = url
        self.counters = {"steps": 0, "failures": 0}
        self._stack_turns: dict[str, float] = {}
        """For each recently served stack, its place in the scan queue as a monotonic time. The earliest goes first."""

    async def run(self) -> None:
        """Work until cancelled."""
        with subscribe_to_signals(self._consensus.replica.changed) as changed:
            while True:
                changed.clear()
                step = self._plan_step()
                if step is None or step.due_at > self._clocks.now():
                    # If another node has become the scanner, free the disk space of the local database.
                    if self._scanner_state.node not in (None, self._consensus.node_id):
                        await self.tools.remove_database()
                        await self.tools.clean()  # a scan that a crash has interrupted leaves its files
                    await wait_for_event(changed, min(step.due_at - self._clocks.now(), IDLE_S) if step else IDLE_S)
                    await asyncio.sleep(PLANNING_PAUSE_S)
                    continue
                try:
                    await self._consensus.read_barrier()  # without a quorum, the result could not be stored
                    if step == self._plan_step():  # still the next step, now that the state is up to date
                        await self._execute_step(step)
                except (SwarmletError, OSError) as error:
                    log.info("scanning_interrupted", error=str(error))
                    await asyncio.sleep(INTERRUPTED_PAUSE_S)

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    @property
    def _scanner_state(self) -> ScannerState:
        return get_scanner_state(self._state)

    def _plan_step(self) -> Step | None:
        """Return the next step, or None if there is no work or this node is not the one that should scan."""
        observed = self._membership.observed()
        if not may_scan(self._state, observed, self._consensus.node_id):
            return None
        if self._scanner_state.version_problem and self._scanner_state.grype_image != self.tools.grype_image:
            # The old grype image was too old for the database. Check at once whether the new one can load it.
            return Step(Action.CHECK_DATABASE)
        return plan_next_step(self._state, list_architectures(observed), self._clocks.now(), self._stack_turns)

    async def _execute_step(self, step: Step) -> None:
        """Run one step, or first register this node as the scanner. Record any failure in the cluster state."""
        self.counters["steps"] += 1
        scan = step.scan
        candidate = self._scanner_state.candidate  # a new database that grype has not accepted yet
        started_at = time.monotonic()
        node = self._consensus.node_id
        # None if this node is already recorded as the scanner, with this grype image and without a shortage.
        takeover = build_takeover(self._state, node, self.tools.grype_image)
        # Forgetting a scan needs no memory or disk space. Nor does a database check if downloads are disabled.
        is_check_without_url = step.action is Action.CHECK_DATABASE and not self.url
        needs_resources = step.action is not Action.FORGET and not is_check_without_url
        try:
            if needs_resources:
                await self.tools.check_room()

            if takeover is not None:
                await self._consensus.submit(takeover)
                # Until gossip converges, two voters may keep taking the role from each other. The pause slows that.
                await asyncio.sleep(PLANNING_PAUSE_S)
            elif step.action is Action.CHECK_DATABASE:
                await self._check_database()
            elif scan is None:  # the only remaining action without a scan is ACCEPT_DATABASE
                assert candidate is not None
                await self._accept_database(candidate)
            elif step.action is Action.FORGET:
                await self._commit(lambda _: Transaction((), (Delete(scan.key),)))
            else:
                await self._scan(scan)
        except NoRoom as shortage:
            # Record that this node lacks memory or disk space, so that another voter can take over.
            if self._scanner_state.shortages.get(node) != str(shortage):
                await self._update_scanner_state(shortages=self._scanner_state.shortages | {node: str(shortage)})
            await asyncio.sleep(INTERRUPTED_PAUSE_S)
        except Exception as error:  # a hostile image must not stop the agent, even if it finds a bug
            self.counters["failures"] += 1
            is_bug = not isinstance(error, SwarmletError | OSError)
            log.warning("scanning_failed", step=step.action.name, error=str(error), exc_info=is_bug)
            await self._record_failure(step, candidate, error)
        finally:
            await self.tools.clean()
            if step.stack is not None:
                self._stack_turns = end_turn(self._stack_turns, step.stack, started_at, time.monotonic())

    async def _record_failure(self, step: Step, candidate: VulnerabilityDatabase | None, error: Exception) -> None:
        """Store a failure and its retry time with whatever is at fault: the tools, one image, or the database."""
        scanner = self._scanner_state
        now = self._clocks.now()
        reason = str(error) or type(error).__name__
        if isinstance(error, ScannerUnavailable):
            await self._update_scanner_state(tool_failure=count_failure(scanner.tool_failure, reason, now))
        elif step.scan is not None:
            reason = f"the scan failed ({reason}): try again with 'swarmlet image scan IMAGE'"
            failure = count_failure(step.scan.failure, reason, now)
            # `requested_by` lists the stacks that wait for this scan. They need not wait any longer.
            failed_scan = step.scan.model_copy(update={"failure": failure, "requested_by": ()})
            await self._commit(lambda _: Transaction((), (put(failed_scan.key, failed_scan),)))
        # A database step has failed. If another candidate has been imported meanwhile, the failure is obsolete.
        elif scanner.candidate == candidate:
            failure = count_failure(scanner.database_failure, reason, now)
            version_problem = failure.reason if isinstance(error, DatabaseTooNew) else scanner.version_problem
            await self._update_scanner_state(candidate=None, database_failure=failure, version_problem=version_problem)

    # The database

    async def _check_database(self) -> None:
        """Download a newer vulnerability database if there is one, and record it as the candidate."""
        current = self._scanner_state.database
        if not self.url and current is None:
            raise ScanFailed("scanning.database_url is empty")
        built_at = current.built_at if current else 0.0
        # None means that there is no newer database, or that downloads are disabled.
        blob = await download_database(self._outbound, self._distributor, self.url, built_at) if self.url else None
        if blob is not None:
            manifest = await upload_artifact(self._distributor, DATABASE_REPOSITORY, [(artifacts.DATABASE, blob)])
            await self._commit(lambda state: artifacts.build_candidate(state, manifest))
        else:
            await self._update_scanner_state(checked_at=self._clocks.now(), database_failure=None)

    async def _accept_database(self, candidate: VulnerabilityDatabase) -> None:
        """Have grype validate the candidate database, then make it the cluster's current database."""
        unpacked = await self._unpack_database(candidate)
        database = candidate.model_copy(update={"built_at": unpacked.built_at})

        def build(state: ClusterState) -> Transaction:
            latest_candidate = get_scanner_state(state).candidate
            now = self._clocks.now()
            manifest = require_manifest(state, DATABASE_REPOSITORY, database.digest)
            return build_scanner_update(
                state,
                "vulnerability database updated",
                database=database,
                # Keep a different candidate that was imported meanwhile.
                candidate=None if latest_candidate == candidate else latest_candidate,
                checked_at=now,
                database_failure=None,
                tool_failure=None,
                version_problem=unpacked.version_problem,
                version_note=unpacked.version_note,
            ).merge(build_tag(state, manifest, DATABASE_REPOSITORY, artifacts.CURRENT_TAG, now))

        await self._commit(build)

    async def _unpack_database(self, database: VulnerabilityDatabase) -> UnpackedDatabase:
        """Fetch a database's archive from the registry and unpack it on this node."""
        # The old database is removed first, because keeping both would double the disk space. If grype rejects the new
        # database, the next scan unpacks the old one again.
        await self.tools.remove_database()
        await self.tools.reset()
        # The first blob is the artifact's config. The other blobs, concatenated, are the archive.
        parts = require_manifest(self._state, DATABASE_REPOSITORY, database.digest).blobs[1:]
        archive = self.tools.input / "archive"
        await self._copy_blobs(DATABASE_REPOSITORY, (part.digest for part in parts), archive)
        return await self.tools.unpack_database(archive, database.digest)

    # Images

    async def _scan(self, scan: ImageScan) -> None:
        """Scan one image within `IMAGE_TIMEOUT_S`, first unpacking the database if this node lacks it."""
        database = self._scanner_state.database
        if database is not None and not await self.tools.has_database(database.digest):
            try:
                await self._unpack_database(database)
            except NoRoom:
                raise
            except (SwarmletError, OSError) as error:
                raise ScannerUnavailable(
                    f"the database cannot be unpacked ({error}): see 'swarmlet image db inspect'"
                ) from error
        try:
            async with asyncio.timeout(IMAGE_TIMEOUT_S):
                await self._scan_platforms(scan, database)
        except TimeoutError:
            raise ScanFailed(f"it did not finish within {IMAGE_TIMEOUT_S} s") from None

    async def _scan_platforms(self, scan: ImageScan, database: VulnerabilityDatabase | None) -> None:
        """Create an SBOM and a vulnerability report for each platform of an image, and commit the result.

        Both are stored in the registry as OCI referrers: artifacts that point to the image's manifest.
        """
        architectures = list_architectures(self._membership.observed())
        platforms = []
        reports = []
        referrers = []
        for image in await self._select_images(scan, architectures):
            await self.tools.reset()
            sbom, inventory = await self._ensure_sbom(scan, image)
            referrers.append(sbom)
            report_digest = ""
            if database is not None:
                report = await self.tools.match(inventory, database.digest, image.platform)
                reports.append(report)
                content = await asyncio.to_thread(report.model_dump_json)
                referrers.append(await self._upload_referrer(image, {artifacts.REPORT: content.encode()}))
                report_digest = referrers[-1].digest
            platforms.append(
                PlatformScan(subject=image.digest, platform=image.platform, sbom=sbom.digest, report=report_digest)
            )

        now = self._clocks.now()
        result = await asyncio.to_thread(_build_result, scan, database, architectures, platforms, reports, now)
        await self._commit(lambda state: _build_scan_record(state, result, referrers))

    async def _select_images(self, scan: ImageScan, architectures: tuple[str, ...]) -> list[ImageManifest]:
        """Return the image itself, or the images of an index that a node might run."""
        root = require_manifest(self._state, scan.repository, scan.digest)
        if root.media_type not in INDEX_TYPES:
            return [root]

        node_platforms = [["linux", architecture] for architecture in architectures]
        children = {}
        for child in root.children:
            os_and_architecture = child.platform.split("/")[:2]
            # An image that declares no platform might run on any node.
            if not child.platform or os_and_architecture in node_platforms:
                children[child.digest] = child.platform
        if not 0 < len(children) <= PLATFORMS_MAX:
            raise ScanFailed(f"it has {len(children)} images for the nodes' platforms, and not 1 to {PLATFORMS_MAX}")

        images = []
        for digest, platform in children.items():
            if find_manifest(self._state, scan.repository, digest) is None:  # usual for an upstream index
                content = await self._distributor.read_bytes(scan.repository, digest)
                fetched = parse_manifest(scan.repository, content, content_type="", now=self._clocks.now())
                fetched = fetched.model_copy(update={"platform": platform})
                await self._consensus.submit(build_manifest_record(self._state, fetched))
            images.append(require_manifest(self._state, scan.repository, digest))
        if any(image.media_type in INDEX_TYPES for image in images):
            raise ScanFailed("nested indexes are not supported")
        return images

    async def _ensure_sbom(self, scan: ImageScan, image: ImageManifest) -> tuple[ImageManifest, bytes]:
        """Return an image's SBOM artifact and its inventory in syft's format, running syft only if there is none."""
        earlier_sbom_digests = [earlier.sbom for earlier in scan.platforms if earlier.subject == image.digest]
        for sbom_digest in earlier_sbom_digests:
            try:
                # The SBOM's layer 0 is in CycloneDX, and layer 1 in syft's format.
                inventory = await artifacts.read_layer(self._distributor, self._state, image.repository, sbom_digest, 1)
                return require_manifest(self._state, image.repository, sbom_digest), inventory
            except SwarmletError as error:
                log.info("sbom_lost", image=image.key, error=str(error))

        # syft reads the image from an OCI layout.
        await self.tools.check_free_space(UNPACKED_FACTOR * sum(blob.size_bytes for blob in image.blobs))
        layout = self.tools.input
        index = {"schemaVersion": 2, "manifests": [describe(image.media_type, image)]}
        await asyncio.to_thread((layout / "blobs/sha256").mkdir, parents=True)
        await asyncio.to_thread((layout / "index.json").write_text, json.dumps(index))
        await asyncio.to_thread((layout / "oci-layout").write_text, '{"imageLayoutVersion": "1.0.0"}')
        for digest in digests_of(image):
            await self._copy_blobs(image.repository, [digest], layout / "blobs" / digest.replace(":", "/"))

        cyclonedx, inventory = await self.tools.catalog(image.repository, image.digest)
        return await self._upload_referrer(image, {CYCLONEDX: cyclonedx, artifacts.SYFT_JSON: inventory}), inventory

    async def _upload_referrer(self, image: ImageManifest, contents: dict[str, bytes]) -> ImageManifest:
        """Upload an artifact that refers to an image. `contents` maps each layer's media type to its content."""
        layers = [(type_, await self._distributor.add(image.repository, part)) for type_, part in contents.items()]
        return await upload_artifact(self._distributor, image.repository, layers, image)

    async def _copy_blobs(self, repository: str, digests: Iterable[str], target: Path) -> None:
        """Concatenate blobs into a file. The tools get copies, so that they cannot reach the store."""
        with await asyncio.to_thread(target.open, "wb") as file:
            for digest in digests:
                async with aclosing(self._distributor.read(repository, digest)) as chunks:
                    async for chunk in chunks:
                        await self.tools.check_free_space()
                        await asyncio.to_thread(file.write, chunk)

    async def _update_scanner_state(self, **fields: FieldOf[ScannerState]) -> None:
        await self._commit(lambda state: build_scanner_update(state, reason="", **fields))

    async def _commit(self, build: Callable[[ClusterState], Transaction]) -> None:
        """Build and submit a transaction, building it again from the latest state after each conflict."""
        for _ in range(COMMIT_ATTEMPTS_MAX):
            if (await self._consensus.submit(build(self._state))).succeeded:
                return
        raise ScanFailed("its records kept changing")


def _build_result(
    previous: ImageScan,
    database: VulnerabilityDatabase | None,
    architectures: tuple[str, ...],
    platforms: list[PlatformScan],
    reports: list[ScanReport],
    now: float,
) -> ImageScan:
    """Build the record of a finished scan, marking the vulnerabilities that the image's first scan did not find."""
    groups, gap = summarize_reports(reports)
    # The first scan's record is gone. Its findings are the previous findings, minus those that were marked as new.
    original_names = set(list_vulnerabilities(previous.groups)) - set(previous.new.split())
    new_names = []
    was_scanned_before = bool(previous.database)  # the digest of the database that the previous scan used
    if was_scanned_before:  # in an image's first scan, no finding counts as new
        new_names = [name for name in list_vulnerabilities(groups) if name not in original_names]
    return ImageScan(
        repository=previous.repository,
        digest=previous.digest,
        scanned_at=now,
        database=database.digest if database else "",
        architectures=architectures,
        platforms=tuple(platforms),
        groups=groups,
        new=" ".join(new_names),
        gap=gap,
    )


def _build_scan_record(state: ClusterState, scan: ImageScan, referrers: list[ImageManifest]) -> Transaction:
    """Record a scan with its referrers, and delete the reports that they replace."""
    deletions = []
    for platform in scan.platforms:
        for referrer in referrers_of(state, scan.repository, platform.subject):
            if referrer.artifact_type == artifacts.REPORT and referrer.digest != platform.report:
                deletions.append(Delete(referrer.key))

    reason = f"image {scan.repository}@{scan.digest} scanned"
    transaction = Transaction((), (put(scan.key, scan), *deletions), reason=reason)
    for referrer in referrers:
        if find_manifest(state, scan.repository, referrer.digest) is None:
            transaction = transaction.merge(build_manifest_record(state, referrer))
    if get_scanner_state(state).tool_failure is not None:
        transaction = transaction.merge(build_scanner_update(state, tool_failure=None))
    return transaction
