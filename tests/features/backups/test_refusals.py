"""A real restic against an S3 server that refuses it or hangs. Newer versions retry a refusal for 15 minutes."""

import asyncio
import os
import shutil
import time
from collections.abc import Iterator

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from lab import conda_tools
from lab.backup_servers import ACCESS_KEY, SECRET_KEY, s3_server, why_no_s3
from lab.outbound import LOOPBACK_RULES
from lab.ports import a_free_port
from swarmlet._util.channel import run_with_background
from swarmlet.features.backups import stalls
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.restic import open_restic
from swarmlet.features.backups.routes import _check_access
from swarmlet.model.backups import RepositoryAccess
from swarmlet.model.volumes import RepositoryStall
from tests.cluster.in_process_nodes import until

pytestmark = pytest.mark.full
DEADLINE_S = 30
"""Far less than restic's own retries take."""


@pytest.fixture(params=["distribution", "newest"], autouse=True)
def _restic(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "newest":
        if reason := conda_tools.why_unavailable("restic"):
            pytest.skip(reason)
        monkeypatch.setenv("PATH", f"{conda_tools.install('restic').parent}:{os.environ['PATH']}")
    assert shutil.which("restic")


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if reason := why_no_s3():
        pytest.skip(reason)
    with s3_server(tmp_path_factory.mktemp("s3")) as url:
        yield url


def an_access(url: str, secret_key: str = SECRET_KEY) -> RepositoryAccess:
    return RepositoryAccess(url=url, password="correct horse", access_key=ACCESS_KEY, secret_key=secret_key)


def a_mistake(name: str, bucket: str) -> tuple[RepositoryAccess, str]:
    """Return a wrong access, and the words that must explain it."""
    return {
        "key": (an_access(bucket, "wrong-secret"), "The request signature we calculated does not match"),
        "scheme": (an_access(bucket.replace("http://", "")), "server gave HTTP response to HTTPS client"),
        "port": (an_access(f"s3:http://127.0.0.1:{a_free_port()}/backups"), "connection refused"),
    }[name]


@pytest.mark.parametrize("may_create", [True, False], ids=["set", "dry run"])
@pytest.mark.parametrize("mistake", ["key", "scheme", "port"])
async def test_a_destination_is_refused_in_the_server_s_words(bucket: str, mistake: str, may_create: bool) -> None:
    access, words = a_mistake(mistake, bucket)

    with pytest.raises(BackupFailed, match=words) as refusal:
        async with asyncio.timeout(DEADLINE_S):
            await _check_access(LOOPBACK_RULES, access, is_single_node=True, may_create=may_create)

    assert (f"write {bucket}" in str(refusal.value)) is (mistake == "scheme")
    assert "wrong-secret" not in str(refusal.value) and "Is there a repository" not in str(refusal.value)


@pytest.mark.parametrize("first_step", ["prepare", "is_initialized", "list_snapshots"])
async def test_a_backup_a_restore_and_a_check_fail_at_a_refused_connection(bucket: str, first_step: str) -> None:
    access, words = a_mistake("port", bucket)

    with pytest.raises(BackupFailed, match=words):
        async with asyncio.timeout(DEADLINE_S), open_restic(LOOPBACK_RULES, access) as restic:
            await getattr(restic, first_step)()


async def test_a_missing_bucket_is_created(bucket: str) -> None:
    access = an_access(f"{bucket}-{a_free_port()}")

    async with asyncio.timeout(DEADLINE_S):
        assert not await _check_access(LOOPBACK_RULES, access, is_single_node=True, may_create=False)
        assert not await _check_access(LOOPBACK_RULES, access, is_single_node=True, may_create=True)


async def test_a_stall_is_reported_until_the_server_responds_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "PROBE_INTERVAL_S", 0.05)
    monkeypatch.setattr(stalls, "PROBE_TIMEOUT_S", 1.0)
    is_responding = asyncio.Event()
    reports = list[RepositoryStall | None]()

    async def respond(request: web.BaseRequest) -> web.Response:
        await is_responding.wait()
        if "location" in request.query:
            return web.Response(text="<LocationConstraint/>", content_type="application/xml")
        return web.Response(status=404)

    async def stall_and_recover() -> None:
        await until(lambda: len(reports) >= 2)
        is_responding.set()
        await until(lambda: reports[-1] is None)

    async with RawTestServer(respond) as server:
        access = an_access(f"s3:http://127.0.0.1:{server.port}/backups")
        async with asyncio.timeout(DEADLINE_S), open_restic(LOOPBACK_RULES, access) as restic:
            watch = stalls.watch_repository(restic, "default", time.time, reports.append)
            await run_with_background(stall_and_recover(), watch)

    first, second = reports[:2]
    assert first == second and first is not None and (first.repository, first.cause) == ("default", "")
