"""Who may see scans, and what a cluster without a scanner reports."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from swarmlet.cli.main import app
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import TOKEN
from tests.api.registry.registry_builders import Registry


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
