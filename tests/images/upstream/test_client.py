"""The upstream client, against a real registry and against malicious ones."""

import base64
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from aiohttp.typedefs import Handler

from lab.openid import an_https_server
from lab.registry import INSECURE
from lab.signing import Repository
from swarmlet.images.catalog.manifests import compute_digest
from swarmlet.images.upstream.client import open_upstream
from swarmlet.images.upstream.errors import ImageNotFound, UpstreamDenied, UpstreamError
from swarmlet.images.upstream.host_settings import load_sources
from swarmlet.model.image_reference import ImageReference

DIGEST = "sha256:" + "a" * 64
MIRRORED = """
[[registry]]
prefix = "{prefix}"
location = "{location}"
insecure = true
{options}
[[registry.mirror]]
location = "{mirror}"
insecure = true
"""


@asynccontextmanager
async def answering(handler: Handler, settings: Path) -> AsyncIterator[str]:
    async with RawTestServer(handler) as server:
        address, login = f"127.0.0.1:{server.port}", base64.b64encode(b"ann:hush").decode()
        (settings / "registries.conf").write_text(INSECURE.format(address=address))
        (settings / "auth.json").write_text(json.dumps({"auths": {address: {"auth": login}}}))
        yield address


async def fetch(name: str) -> bytes:
    image = ImageReference.parse(name)
    async with open_upstream(image, lambda _: None) as client:
        return await client.fetch("manifests", image.digest or image.effective_tag)


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        ({"body": b"internal", "headers": {"Docker-Content-Digest": DIGEST}}, "returned content that does not match"),
        ({"body": b" " * 2**23}, "more than 4,194,304 bytes"),
        ({"status": 307, "headers": {"Location": "/again"}}, "redirects more than"),
        ({"status": 307, "headers": {"Location": "file:///etc/shadow"}}, "without TLS"),
        ({"status": 500, "body": b"internal"}, "status 500"),
        ({"status": 401}, "swarmlet image login 127.0.0.1"),
    ],
)
async def test_t8_4_a_hostile_answer_is_refused_and_not_quoted(settings: Path, answer: dict, why: str) -> None:
    async def handle(_request: web.Request) -> web.Response:
        return web.Response(**answer)

    async with answering(handle, settings) as address:
        with pytest.raises(UpstreamError, match=why) as refused:
            await fetch(f"{address}/web@{DIGEST}")

    assert "internal" not in str(refused.value)


async def test_t8_4_plain_http_requires_an_insecure_registry_setting(served: str, settings: Path) -> None:
    with pytest.raises(UpstreamError, match="untrusted certificate"):
        await fetch(f"{served}/web")


async def test_t8_4_the_target_of_a_redirect_gets_no_token_and_cannot_ask_for_the_login(settings: Path) -> None:
    seen_elsewhere = []

    async def elsewhere(request: web.Request) -> web.Response:
        seen_elsewhere.append(request.headers.get("Authorization"))
        return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="http://{request.host}/steal"'})

    async def handle(request: web.Request) -> web.Response:
        shown = request.headers.get("Authorization")
        if shown == "Basic YW5uOmh1c2g=" and {**request.query} == {"service": "hub", "scope": "repository:web:pull"}:
            return web.json_response({"token": "granted"})
        if shown == "Bearer granted" or "public" in request.path:
            return web.Response(status=307, headers={"Location": str(other.make_url("/"))})
        challenge = f'Bearer realm="http://{request.host}/token",service="hub",scope="repository:all:push"'
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})

    async with RawTestServer(elsewhere) as other, answering(handle, settings) as address:
        for name in ("web", "public"):
            with pytest.raises(UpstreamDenied):
                await fetch(f"{address}/{name}")

    assert seen_elsewhere == [None, None]


async def test_t8_4_a_tls_registry_needs_its_ca_in_certs_d(
    served: str, settings: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def passed_on(request: web.Request) -> web.Response:
        accepted = {"Accept": request.headers["Accept"]}
        async with aiohttp.request("GET", f"http://{served}{request.path}", headers=accepted) as answer:
            return web.Response(status=answer.status, body=await answer.read())

    monkeypatch.setenv("HOME", str(settings))
    async with an_https_server(settings, passed_on) as (url, authority):
        repository = Repository(served)
        right = f"{repository.name}:1".replace(served, url.removeprefix("https://"))
        wrong_host = right.replace("127.0.0.1", "localhost")
        with pytest.raises(UpstreamError, match="untrusted certificate"):
            await fetch(right)
        for image in (right, wrong_host):
            (folder := settings / ".config/containers/certs.d" / image.partition("/")[0]).mkdir(parents=True)
            shutil.copy(authority, folder / "ca.crt")

        assert compute_digest(await fetch(right)) == repository.image["digest"]
        with pytest.raises(UpstreamError, match="untrusted certificate"):
            await fetch(wrong_host)


@pytest.mark.parametrize("dead", ["mirror", "location"])
async def test_a_mirror_is_tried_before_the_registry(served: str, settings: Path, dead: str) -> None:
    repository, places = Repository(served), {"mirror": served, "location": served, dead: "127.0.0.1:1"}
    (settings / "registries.conf").write_text(MIRRORED.format(prefix="example.org", options="", **places))

    content = await fetch(f"{repository.name}:1".replace(served, "example.org"))

    assert compute_digest(content) == repository.image["digest"]


def test_the_host_s_rules_for_mirrors_and_blocked_registries_apply(settings: Path) -> None:
    def locations(name: str, options: str, prefix: str = "a.org/shop", location: str = "b.org") -> list[str]:
        text = MIRRORED.format(prefix=prefix, location=location, mirror="m.org/cache", options=options)
        (settings / "registries.conf").write_text(text)
        return [source.location.repository for source in load_sources(ImageReference.parse(name))]

    assert locations("a.org/shop/web:1", "") == ["m.org/cache/web", "b.org/web"]
    assert locations("a.org/shop2/web:1", "blocked = true") == ["a.org/shop2/web"]
    assert locations("a.org/shop/web:1", "mirror-by-digest-only = true") == ["b.org/web"]
    assert locations(f"a.org/shop/web@{DIGEST}", "mirror-by-digest-only = true") == ["m.org/cache/web", "b.org/web"]
    with pytest.raises(UpstreamError, match="is blocked"):
        locations("eu.a.org/web", "blocked = true", prefix="*.a.org", location="")


async def test_a_blob_resumes_at_an_offset(repository: Repository) -> None:
    (layer,) = json.loads(await fetch(repository.pinned))["layers"]

    async with open_upstream(ImageReference.parse(repository.name), lambda _: None) as client:
        whole, rest = [b"".join([part async for part in client.stream_blob(layer["digest"], at)]) for at in (0, 3)]
        with pytest.raises(ImageNotFound):
            await anext(client.stream_blob(DIGEST))

    assert (compute_digest(whole), rest) == (layer["digest"], whole[3:])


async def test_a_blob_resumes_although_the_registry_ignores_the_range(settings: Path) -> None:
    async def handle(_request: web.Request) -> web.Response:
        return web.Response(body=b"abcdef")

    async with (
        answering(handle, settings) as address,
        open_upstream(ImageReference.parse(f"{address}/web"), lambda _: None) as client,
    ):
        assert [part async for part in client.stream_blob(DIGEST, 4)] == [b"ef"]
