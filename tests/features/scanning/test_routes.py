"""Who may see scans, and what a cluster without a scanner reports."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.scanning.component import ScanningComponent
from swarmlet.features.scanning.planning import build_scanner_update
from swarmlet.features.scanning.problems import list_scanner_problems
from swarmlet.features.sessions.policy import admit_debug_container
from swarmlet.main.cli import app
from swarmlet.model.access import AccessGrant, AccessRole, Principal
from swarmlet.model.objects import Task
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from swarmlet.model.scans import IMAGE_SCANS, FindingGroup, ImageScan, Severity, VulnerabilityDatabase
from swarmlet.model.transaction import Transaction, put
from swarmlet.node.exec.requests import DebugRequest
from swarmlet.workloads.admission import AdmissionError
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN
from tests.features.images.registry.registry_builders import Registry


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    async with a_guarded_api(tmp_path) as guarded:
        await Registry(guarded.session, TOKEN).push_image("bank/web", b"a layer", "1")
        yield guarded


async def send(api: GuardedApi, token: str, method: str, path: str, **options: Any) -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {token}"}
    async with api.session.request(method, f"/v1/{path}", headers=headers, **options) as response:
        return response.status, await response.json(content_type=None)


async def test_another_stacks_image_has_no_visible_scan_and_a_viewer_gets_no_sbom(api: GuardedApi) -> None:
    stranger, viewer = await api.issue("deployer", "shop"), await api.issue("viewer", "bank")

    for path in ("report", "sbom"):
        assert (await send(api, stranger, "GET", f"image-scans/{path}?image=bank/web:1"))[0] == 404
    assert (await send(api, stranger, "POST", "image-scans", json={"image": "bank/web:1"}))[0] == 404
    assert (await send(api, viewer, "GET", "image-scans/report?image=bank/web:1"))[0] == 200
    assert (await send(api, viewer, "GET", "image-scans/sbom?image=bank/web:1"))[0] == 403


async def test_cluster_without_podman_reports_unknown_instead_of_waiting(api: GuardedApi) -> None:
    _, view = await send(api, TOKEN, "GET", "image-scans/report?image=bank/web:1")
    status, refusal = await send(api, TOKEN, "POST", "image-scans", json={"image": "bank/web:1"})

    assert view["status"] == "unknown" and "no voter that runs Podman" in view["reason"]
    assert status == 409 and view["reason"] in refusal["detail"]


async def test_database_consists_only_of_parts_that_were_uploaded_for_it(api: GuardedApi) -> None:
    layer = await Registry(api.session, TOKEN).push_blob("bank/web", b"another layer")
    _, part = await send(api, TOKEN, "POST", "vulnerability-database/parts", data=b"a database")

    assert (await send(api, TOKEN, "PUT", "vulnerability-database", json={"parts": [layer]}))[0] == 409
    _, imported = await send(api, TOKEN, "PUT", "vulnerability-database", json={"parts": [part["digest"]]})

    _, view = await send(api, TOKEN, "GET", "vulnerability-database")
    assert (view["candidate"], view["digest"]) == (imported["digest"], None)


async def test_an_unknown_result_is_not_printed_as_an_empty_table(api: GuardedApi) -> None:
    environment = {"SWARMLET_ADDR": str(api.address), "SWARMLET_TOKEN": TOKEN}

    result = await asyncio.to_thread(CliRunner().invoke, app, ["image", "scan", "bank/web:1"], env=environment)

    assert (result.exit_code, result.stdout) == (1, "")
    assert "bank/web:1: unknown: " in result.stderr


async def update_scanner(api: GuardedApi, **fields: object) -> None:
    """Make the node a possible scanner, and change the scanner's state."""
    facts = NodeFacts(name="node1", version="0", runtime="podman", cpus=1, memory_bytes=2**30)
    api.agent.membership.publish(FACTS_KEY, facts)
    await api.agent.consensus.submit(build_scanner_update(api.agent.consensus.replica.state, "", **fields))


async def test_deployer_can_use_only_the_turns_of_its_own_stacks(api: GuardedApi) -> None:
    await update_scanner(api)
    deployer = await api.issue("deployer", "bank")

    for stack, status in (("shop", 403), ("bank", 200), ("", 200)):
        body = {"image": "bank/web:1", "stack": stack}
        assert (await send(api, deployer, "POST", "image-scans", json=body))[0] == status

    (scan,) = api.agent.consensus.replica.state.tables[IMAGE_SCANS].objects.values()
    assert scan.value.requested_by == ("bank",)


async def test_shortage_is_reported_while_a_scan_waits_for_it(api: GuardedApi) -> None:
    await update_scanner(api, shortages={NODE: "lacks memory"})
    assert list_scanner_problems(api.agent.take_snapshot()) == []

    await send(api, TOKEN, "POST", "image-scans", json={"image": "bank/web:1"})

    _, view = await send(api, TOKEN, "GET", "image-scans/report?image=bank/web:1")
    assert (view["status"], view["reason"]) == ("pending", "waiting for room to scan: node1 lacks memory")
    assert (await send(api, TOKEN, "GET", "vulnerability-database"))[1]["scanner_problem"] == "node1 lacks memory"
    assert list_scanner_problems(api.agent.take_snapshot()) == ["vulnerability scans are waiting: node1 lacks memory"]


async def test_grype_that_is_too_old_is_reported_by_status_and_inspect(api: GuardedApi) -> None:
    await update_scanner(api, version_problem="grype is too old")
    environment = {"SWARMLET_ADDR": str(api.address), "SWARMLET_TOKEN": TOKEN}
    api.agent.provide(SimpleNamespace(config=api.agent.config.current), ClusterComponent)

    result = await asyncio.to_thread(CliRunner().invoke, app, "image db inspect", env=environment)

    assert "grype is too old" in result.output
    assert ScanningComponent(api.agent).problems() == ["grype is too old"]


async def test_additions_to_the_schema_are_noted_only_by_inspect(api: GuardedApi) -> None:
    await update_scanner(api, version_note="grype ignores additions")
    environment = {"SWARMLET_ADDR": str(api.address), "SWARMLET_TOKEN": TOKEN}

    result = await asyncio.to_thread(CliRunner().invoke, app, "image db inspect", env=environment)

    assert "grype ignores additions" in result.output
    assert list_scanner_problems(api.agent.take_snapshot()) == []


async def test_debug_container_follows_a_blocking_policy(api: GuardedApi) -> None:
    compose = json.dumps({"services": {"web": {"image": "localhost/web"}}})
    assert (await send(api, TOKEN, "PUT", "stacks/bank", json={"compose": compose}))[0] == 200
    assert (await send(api, TOKEN, "PATCH", "policies/bank", json={"vulnerabilities": {"action": "block"}}))[0] == 200
    await update_scanner(api, database=VulnerabilityDatabase(digest="today", built_at=time.time()))
    state, admin = api.agent.consensus.replica.state, Principal("ada", (AccessGrant(role=AccessRole.ADMIN),))
    task = Task.model_construct(id="a", service="bank.web", template=state.services["bank.web"].value.spec.template)
    image = find_image(state, "swarmlet.internal/bank/web:1")

    async def debug(name: str = "swarmlet.internal/bank/web:1") -> None:
        await admit_debug_container(api.agent, admin, task, DebugRequest(image=name, command=["sh"]))

    async def record(*groups: FindingGroup) -> None:
        scan = ImageScan(repository=image.repository, digest=image.digest, database="today", groups=groups)
        await api.agent.consensus.submit(Transaction((), (put(scan.key, scan),)))

    with pytest.raises(AdmissionError, match="are unknown"):
        await debug("localhost/tools")
    with pytest.raises(AdmissionError, match="needs a vulnerability scan"):
        await debug()
    await record(FindingGroup(severity=Severity.HIGH, is_fixable=True, vulnerabilities="CVE-2019-10906"))
    with pytest.raises(AdmissionError, match=r"policy allow bank\.web CVE-2019-10906 --for 1h"):
        await debug()
    await record()
    await debug()
    await debug("localhost/web")  # the service runs it already
