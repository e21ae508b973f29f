"""Routes for vulnerability scans, SBOMs and the vulnerability database.

An image that the caller may not read looks like one that does not exist.
"""

import asyncio
from collections import Counter
from contextlib import aclosing
from functools import partial

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.responses import json_response, stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.errors import quote_for_message
from swarmlet.features.images.artifacts import upload_artifact
from swarmlet.features.images.catalog.queries import find_image, find_manifest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.views import VisibleImages
from swarmlet.features.scanning import artifacts, endpoints, planning, schema
from swarmlet.features.scanning.endpoints import SbomQuery, ScanQuery, VulnerabilityQuery
from swarmlet.features.scanning.planning import build_scan_request, has_referrers, list_scanners
from swarmlet.features.scanning.problems import find_shortage
from swarmlet.features.scanning.schema import DatabaseImportRequest, DatabasePartView, ScanRequest
from swarmlet.model.access import Permission
from swarmlet.model.ids import ServiceId, stack_of
from swarmlet.model.images import is_pushed, owning_stack
from swarmlet.model.policy import CLUSTER_SCOPE, VulnerabilityAction
from swarmlet.model.scans import DATABASE_AGE_MAX_S, ScanReport, ScanStatus, Severity
from swarmlet.workloads.admission.policies import vulnerabilities

NO_SCANNER = "no voter that runs Podman is reachable: see 'swarmlet machine ls'"

routes = Routes()


@routes.view(endpoints.LIST_SCANS, in_thread=True)
def list_scans(snapshot: ClusterSnapshot, call: Call[None, VulnerabilityQuery]) -> list[schema.ScanSummary]:
    """List the vulnerability status of each image that a service runs."""
    vulnerability_id = call.query.vulnerability.upper()
    rows = []
    for service, images in sorted(vulnerabilities.list_running_images(snapshot.state).items()):
        if snapshot.state.is_temporary_clone(stack_of(service)):
            continue  # a trial still runs the image that an update has replaced
        for image in images:
            row = _summarize(snapshot, image, service)
            scan = vulnerabilities.get_scan(snapshot.state, image)
            groups = scan.groups if scan else ()
            # A group lists its vulnerabilities as `ID/ALIAS`, separated by spaces.
            ids_by_group = (group.vulnerabilities.upper().replace("/", " ").split() for group in groups)
            if vulnerability_id and any(vulnerability_id in ids for ids in ids_by_group):
                row.is_affected = True
            elif vulnerability_id and row.status in (ScanStatus.CLEAN, ScanStatus.VULNERABLE):
                continue  # only a complete scan rules the vulnerability out
            rows.append(row)
    return rows


@routes.handle(endpoints.REQUEST_SCAN)
async def request_scan(call: Call[ScanRequest]) -> WriteReply:
    """Scan an image unless its result is current. A failed scan or download is retried at once."""
    agent = call.agent
    request = call.body
    await agent.consensus.read_barrier()
    snapshot = agent.take_snapshot()
    image, _ = _resolve_image(call, snapshot, request.image, Permission.DEPLOY)
    if request.stack:
        check_permission(call.principal, Permission.DEPLOY, request.stack)

    # The scanner serves stacks in rotation. A request without a stack is charged to one of the caller's stacks, so that
    # omitting the stack does not earn the caller a second place in the rotation.
    granted_stacks: list[str] = []
    for grant in call.principal.grants:
        granted_stacks += grant.stacks
    stack = request.stack or min(granted_stacks, default="")

    if not list_scanners(snapshot.state, snapshot.observed):
        raise web.HTTPConflict(text=f"images cannot be scanned, because {NO_SCANNER}")
    return await call.commit(lambda state: build_scan_request(state, image, stack, call.now()))


@routes.view(endpoints.GET_SCAN, by_voter=True)
async def get_report(snapshot: ClusterSnapshot, call: Call[None, ScanQuery]) -> web.Response:
    """Return the findings of an image's latest scan."""
    distributor = call.agent.get(ImageServices).distributor
    image, service = _resolve_image(call, snapshot, call.query.image, Permission.READ)
    summary = _summarize(snapshot, image, service)
    scan = vulnerabilities.get_scan(snapshot.state, image)

    contents = []
    platforms = []
    is_report_deleted = scan is not None and not has_referrers(snapshot.state, scan)
    if is_report_deleted:
        summary.status = ScanStatus.PENDING
        summary.reason = "waiting for the scan, because its report was deleted"
    elif scan is not None and summary.status is not ScanStatus.PENDING:
        # Clients poll while a scan is pending, so the reports are read only once it has ended.
        platforms = [platform_scan.platform for platform_scan in scan.platforms]
        read = partial(artifacts.read_layer, distributor, snapshot.state, scan.repository)
        # A report is the only layer of its artifact, and so has the index 0.
        contents = [await read(platform_scan.report, 0) for platform_scan in scan.platforms if platform_scan.report]

    def respond() -> web.Response:
        findings = []
        for content in contents:
            report = ScanReport.model_validate_json(content)
            findings += [schema.FindingView.from_sources(finding) for finding in report.findings]
        view = schema.ScanView.from_sources(summary, platforms=platforms, findings=findings)
        return json_response(view, call.revision)

    return await asyncio.to_thread(respond)


@routes.view(endpoints.GET_SBOM, by_voter=True)
async def get_sbom(snapshot: ClusterSnapshot, call: Call[None, SbomQuery]) -> web.StreamResponse:
    """Return the CycloneDX SBOM of a scanned image."""
    query = call.query
    state = snapshot.state
    image, _ = _resolve_image(call, snapshot, query.image, Permission.INSPECT)
    scan = vulnerabilities.get_scan(state, image)
    platform_scans = [
        platform_scan
        for platform_scan in (scan.platforms if scan else ())
        if query.platform in ("", platform_scan.platform)
    ]
    if len({platform_scan.platform for platform_scan in platform_scans}) > 1:
        raise web.HTTPConflict(
            text=f"pass --platform with one of {', '.join(platform_scan.platform for platform_scan in platform_scans)}"
        )
    if (
        scan is None
        or not platform_scans
        or (manifest := find_manifest(state, scan.repository, platform_scans[0].sbom)) is None
    ):
        raise NotFound(f"{quote_for_message(query.image)} has no such SBOM: see 'swarmlet image scan IMAGE'")

    distributor = call.agent.get(ImageServices).distributor
    # The artifact's first blob is its config, and the second is the CycloneDX document.
    layer = manifest.blobs[1].digest
    await distributor.ensure(scan.repository, layer)
    async with (
        stream_response(call.request, {"Content-Type": schema.CYCLONEDX}) as response,
        aclosing(distributor.read(scan.repository, layer)) as chunks,
    ):
        async for chunk in chunks:
            await response.write(chunk)
    return response


@routes.view(endpoints.GET_VULNERABILITY_DATABASE)
def get_database(snapshot: ClusterSnapshot, _call: Call) -> schema.DatabaseView:
    """Return the age of the vulnerability database, and any problem with it or with the scanner."""
    scanner = vulnerabilities.get_scanner_state(snapshot.state)
    database = scanner.database
    problem = scanner.tool_failure.reason if scanner.tool_failure else ""
    has_scanner = bool(list_scanners(snapshot.state, snapshot.observed))
    return schema.DatabaseView(
        digest=database.digest if database else None,
        built_at=database.built_at if database else None,
        is_stale=database is None or snapshot.now > database.built_at + DATABASE_AGE_MAX_S,
        candidate=scanner.candidate.digest if scanner.candidate else None,
        database_problem=scanner.database_failure.reason if scanner.database_failure else "",
        scanner_problem=(find_shortage(snapshot) or problem) if has_scanner else NO_SCANNER,
        version_problem=scanner.version_problem,
        version_note=scanner.version_note,
    )


@routes.handle(endpoints.UPLOAD_DATABASE_PART)
async def upload_database_part(call: Call) -> DatabasePartView:
    """Upload a part of a database archive."""
    agent = call.agent
    blob = await agent.get(ImageServices).distributor.add(artifacts.DATABASE_REPOSITORY, call.content)
    return schema.DatabasePartView(digest=blob.digest)


@routes.handle(endpoints.IMPORT_VULNERABILITY_DATABASE)
async def import_database(call: Call[DatabaseImportRequest]) -> DatabasePartView:
    """Make uploaded parts the candidate database, and return its digest. It is used once grype has accepted it."""
    agent = call.agent
    request = call.body
    await agent.consensus.read_barrier()
    blobs = agent.consensus.replica.state.image_blobs
    if not all(part in blobs and artifacts.DATABASE_REPOSITORY in blobs[part].value.uploads for part in request.parts):
        raise web.HTTPConflict(text="a part of the database was not uploaded: import it again")
    layers = [(artifacts.DATABASE, blobs[part].value) for part in request.parts]
    manifest = await upload_artifact(agent.get(ImageServices).distributor, artifacts.DATABASE_REPOSITORY, layers)
    await call.commit(lambda state: artifacts.build_candidate(state, manifest))
    return schema.DatabasePartView(digest=manifest.digest)


def _resolve_image(call: Call, snapshot: ClusterSnapshot, name: str, permission: Permission) -> tuple[str, str]:
    """Return the image that a name or a service refers to, pinned if it is in the registry, and the service if any."""
    principal = call.principal
    service = snapshot.state.services.get(ServiceId(name))
    if service is not None and principal.can_read(name):
        check_permission(principal, permission, service.value.stack)
        return service.value.spec.template.image, name
    image = find_image(snapshot.state, name)
    # Any deployer may run an image from an upstream registry, and needs its scan to do so. So visibility is checked
    # only for an unknown image, for a pushed image, and for a caller who may not deploy.
    if image is None or is_pushed(image.repository) or not principal.has_permission_in_any_scope(Permission.DEPLOY):
        image, _ = VisibleImages(snapshot, principal).find(name)
        if permission is not Permission.READ and is_pushed(image.repository):
            check_permission(principal, permission, owning_stack(image.repository))
    return f"{image.repository}@{image.digest}", ""


def _summarize(snapshot: ClusterSnapshot, image: str, service: str) -> schema.ScanSummary:
    """Summarize an image's scan: its status, the number of vulnerabilities by severity, and the policy violations."""
    state = snapshot.state
    assessment = vulnerabilities.assess_image(snapshot.state, image, snapshot.now)
    status = assessment.status
    reason = assessment.reason
    scan = assessment.scan
    counts = Counter[Severity]()
    violations = []
    if scan is not None:
        # The policy that applies is that of the service, or else of the image's stack, or else of the cluster.
        subject = ServiceId(service or owning_stack(scan.repository) or CLUSTER_SCOPE)
        violations = vulnerabilities.find_violations(state, subject, scan, snapshot.now)
        for group in scan.groups:
            counts[group.severity] += len(group.vulnerabilities.split())  # one string, separated by spaces

        # Clients wait while a scan is pending. A scan that no node is going to run is therefore reported as unknown.
        policy_scope, _, _ = subject.partition(".")  # a service's ID is STACK.SERVICE
        action = vulnerabilities.get_vulnerability_policy(state, policy_scope).action
        is_scan_expected = scan.requested_by or (service and action is not VulnerabilityAction.IGNORE)
        if status is ScanStatus.PENDING and not list_scanners(state, snapshot.observed):
            status = ScanStatus.UNKNOWN
            reason = NO_SCANNER
        elif status is ScanStatus.PENDING and not is_scan_expected:
            status = ScanStatus.UNKNOWN
            reason = "it has no current scan: run 'swarmlet image scan IMAGE'"
        elif status is ScanStatus.PENDING and (shortage := planning.describe_shortage(state, snapshot.observed)):
            reason = f"waiting for room to scan: {shortage}"
    return schema.ScanSummary(
        image=image,
        service=service,
        status=status,
        reason=reason,
        scanned_at=scan.scanned_at if scan and scan.scanned_at else None,  # 0 until the first scan has ended
        counts=counts,
        violations=vulnerabilities.name_vulnerabilities(violations),
    )
