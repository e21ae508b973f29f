"""Tests for the ingress with curl as the client."""

import asyncio
import shutil
from pathlib import Path

import pytest

from swarmlet.dataplane.ingress.rules import Rule
from tests.dataplane.ingress.ingress_builders import (
    AUTHORITY,
    HOST,
    PEM,
    a_rule,
    a_service,
    an_ingress,
)

pytestmark = pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl")


async def curl(*arguments: str) -> str:
    """Run curl and return its output followed by its exit code."""
    process = await asyncio.create_subprocess_exec(
        "curl", "-sS", "--max-time", "10", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    return f"{output.decode()} {process.returncode}"


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ((), "ok 0"),
        (("--http1.0",), "ok 0"),
        (("--http2",), "ok 0"),
        (("--http2-prior-knowledge", "-w", " %{http_version}"), "ok 2 0"),
        (("--http2", "-d", "a=b"), "ok 0"),
        (("-T", "FILE"), "ok 0"),
        (("-T", "FILE", "-H", "Transfer-Encoding: chunked"), "ok 0"),
        (("-H", "Expect: 100-continue", "--data-binary", "@FILE"), "ok 0"),
        (("-o", "/dev/null", "-w", "%{http_code}", "-H", "Host: other.example.org"), "404 0"),
        (("--http1.1", "-o", "/dev/null", "-w", "%{http_code}", "-H", "X: " + "a" * 70_000), "431 0"),
    ],
)
async def test_curl_requests_work_over_http_and_https(words: tuple[str, ...], answer: str, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(bytes(3_000_000))
    named = [argument.replace("FILE", str(file)) for argument in words]
    async with a_service() as web, an_ingress(to=[web.address], certificates={HOST: (PEM, False)}) as served:
        at, tls_at = f"http://{HOST}:{served.port}/", f"https://{HOST}:{served.https_port}/"
        (tmp_path / "authority.pem").write_text(AUTHORITY)
        resolve = "--connect-to", "::127.0.0.1:", "--cacert", str(tmp_path / "authority.pem")

        assert await curl(*resolve, *named, at) == answer
        assert await curl(*resolve, *named, tls_at) == answer


async def test_curl_reads_a_response_sent_before_its_upload_ends(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(3_000_000))
    async with an_ingress() as served:
        output = await curl("--http2-prior-knowledge", "-T", str(tmp_path / "file"), f"http://127.0.0.1:{served.port}/")

    assert output.startswith("404 Not Found") and output.endswith(" 0")


async def test_curl_follows_a_redirect_and_resends_the_body() -> None:
    async with a_service() as web, an_ingress(to=[web.address]) as served:
        served.learn(a_rule(), Rule(HOST, "/old", None, redirect=f"http://{HOST}:{served.port}/new"))
        place = f"http://{HOST}:{served.port}/old/cart?id=1"

        assert await curl("--connect-to", "::127.0.0.1:", "-L", "-d", "a=b", place) == "ok 0"

    assert web.asked[0].startswith(b"POST /new/cart?id=1 HTTP/1.1\r\n") and web.asked[0].endswith(b"a=b")
