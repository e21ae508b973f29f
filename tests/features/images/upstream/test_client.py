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
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.model.image_reference import ImageReference
from swarmlet.node.registries import host_settings
from swarmlet.node.registries.errors import ForbiddenAddress, ImageNotFound, RateLimited, UpstreamError
from swarmlet.node.registries.host_settings import HostSettings
from swarmlet.outbound.rules import OutboundRules

DIGEST = "sha256:" + "a" * 64
NAMED = '[[registry]]\nlocation = "{address}"\n'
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
    async with UpstreamRegistries(OutboundRules(), dict).open(image, lambda _: None) as client:
        return await client.fetch("manifests", image.digest or image.effective_tag)


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        ({"body": b"internal", "headers": {"Docker-Content-Digest": DIGEST}}, "returned content that does not match"),
        ({"body": b" " * 2**23}, "more than 4,194,304 bytes"),
        ({"status": 307, "headers": {"Location": "/again"}}, "redirects more than"),
        ({"status": 307, "headers": {"Location": "file:///etc/shadow"}}, "neither HTTP nor HTTPS"),
        ({"status": 400, "body": b"internal"}, "status 400"),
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
    (settings / "registries.conf").write_text(NAMED.format(address=served))

    with pytest.raises(UpstreamError, match=r"does not use TLS.*insecure = true"):
        await fetch(f"{served}/web")


async def test_t8_4_the_target_of_a_redirect_gets_no_token_and_cannot_ask_for_the_login(settings: Path) -> None:
    seen_elsewhere = []

    async def elsewhere(request: web.Request) -> web.Response:
        seen_elsewhere.append(request.headers.get("Authorization"))
        return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="http://{request.host}/steal"'})

    async def handle(request: web.Request) -> web.Response:
        shown = request.headers.get("Authorization")
        if shown == "Basic YW5uOmh1c2g=" and request.query["scope"] in (
            "repository:web:pull",
            "repository:public:pull",
        ):
            return web.json_response({"token": "granted"})
        if shown == "Bearer granted":
            return web.Response(status=307, headers={"Location": str(other.make_url("/"))})
        challenge = f'Bearer realm="http://{request.host}/token",service="hub",scope="repository:all:push"'
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})

    async with RawTestServer(elsewhere) as other, answering(handle, settings) as address:
        with (settings / "registries.conf").open("a") as conf:
            conf.write(NAMED.format(address=f"127.0.0.1:{other.port}"))
        for name in ("web", "public"):
            with pytest.raises(UpstreamError, match="redirects to a server that returned status 401"):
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
        (settings / "registries.conf").write_text(NAMED.format(address=url.removeprefix("https://")))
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
        return [source.location.repository for source in HostSettings().list_sources(ImageReference.parse(name))]

    assert locations("a.org/shop/web:1", "") == ["m.org/cache/web", "b.org/web"]
    assert locations("a.org/shop2/web:1", "blocked = true") == ["a.org/shop2/web"]
    assert locations("a.org/shop/web:1", "mirror-by-digest-only = true") == ["b.org/web"]
    assert locations(f"a.org/shop/web@{DIGEST}", "mirror-by-digest-only = true") == ["m.org/cache/web", "b.org/web"]
    assert locations("eu.a.org/web", "blocked = true", prefix="*.a.org", location="") == ["m.org/cache/web"]
    with pytest.raises(UpstreamError, match="is blocked"):
        locations("m.org/web", "blocked = true", prefix="m.org", location="")


async def test_a_blob_resumes_at_an_offset(repository: Repository) -> None:
    (layer,) = json.loads(await fetch(repository.pinned))["layers"]

    async with UpstreamRegistries(OutboundRules(), dict).open(
        ImageReference.parse(repository.name), lambda _: None
    ) as client:
        whole, rest = [b"".join([part async for part in client.stream_blob(layer["digest"], at)]) for at in (0, 3)]
        with pytest.raises(ImageNotFound):
            await anext(client.stream_blob(DIGEST))

    assert (compute_digest(whole), rest) == (layer["digest"], whole[3:])


async def test_a_blob_resumes_although_the_registry_ignores_the_range(settings: Path) -> None:
    async def handle(_request: web.Request) -> web.Response:
        return web.Response(body=b"abcdef")

    async with (
        answering(handle, settings) as address,
        UpstreamRegistries(OutboundRules(), dict).open(
            ImageReference.parse(f"{address}/web"), lambda _: None
        ) as client,
    ):
        assert [part async for part in client.stream_blob(DIGEST, 4)] == [b"ef"]


@pytest.mark.parametrize(
    "target",
    [
        "127.0.0.1:{port}",
        "localhost:{port}",
        "0.0.0.0:{port}",
        "[::ffff:127.0.0.1]:{port}",
        "0x7f.1:{port}",
        "169.254.169.254",
        "[fd00:ec2::254]",
        "[64:ff9b::a9fe:a9fe]",
    ],
)
@pytest.mark.parametrize("is_realm", [False, True])
async def test_t8_9_a_registry_cannot_lead_to_loopback_or_metadata(settings: Path, target: str, is_realm: bool) -> None:
    reached = []

    async def private(request: web.Request) -> web.Response:
        reached.append(request)
        return web.json_response({"token": "private"})

    async def handle(_request: web.Request) -> web.Response:
        url = f"http://{target.format(port=other.port)}/"
        if is_realm:
            return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="{url}"'})
        return web.Response(status=307, headers={"Location": url})

    async with RawTestServer(private) as other, answering(handle, settings) as address:
        with pytest.raises(ForbiddenAddress):
            await fetch(f"{address}/web")

    assert not reached


def test_variables_come_from_the_agent_then_podman_then_files(settings: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(settings))
    for name in ("https_proxy", "HTTPS_PROXY", "http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(host_settings, "LOGIN_ENVIRONMENT", settings / "environment")
    (settings / "environment").write_text('export all_proxy="login"\nHTTP_PROXY=login\n')
    (folder := settings / ".config/containers").mkdir(parents=True)
    (folder / "containers.conf").write_text('[engine]\nenv = ["http_proxy=conf", "HTTPS_PROXY=conf"]')

    environment = HostSettings({"https_proxy": "podman", "NO_PROXY": "podman"}).environment

    assert [environment[f"{name}_PROXY"] for name in ("ALL", "HTTP", "HTTPS", "NO")] == ["login", "conf", "podman", "*"]


async def test_a_long_rate_limit_is_remembered_until_the_login_changes(settings: Path) -> None:
    paths, registries = [], UpstreamRegistries(OutboundRules(), dict)

    async def handle(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=429, headers={"Retry-After": "600"})

    async with answering(handle, settings) as address:
        for name, login in (("web", None), ("web", None), ("other", None), ("web", "YTpi")):
            async with registries.open(ImageReference.parse(f"{address}/{name}"), {address: login}.get) as client:
                with pytest.raises(RateLimited, match="try again in 10 min"):
                    await client.fetch("manifests", "1")

    assert [path.split("/")[2] for path in paths if path != "/v2/"] == ["web", "other", "web"]


async def test_a_dead_mirror_is_tried_once_for_all_layers(repository: Repository, served: str, settings: Path) -> None:
    paths, registries = [], UpstreamRegistries(OutboundRules(), dict)

    async def fail(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=500)

    image = ImageReference.parse(repository.pinned)
    async with RawTestServer(fail) as mirror:
        places = {"prefix": served, "location": served, "mirror": f"127.0.0.1:{mirror.port}"}
        (settings / "registries.conf").write_text(MIRRORED.format(options="", **places))
        for _ in range(3):
            async with registries.open(image, lambda _: None, is_shared=True) as client:
                await client.fetch("manifests", image.digest)

    assert len([path for path in paths if path != "/v2/"]) == 1


async def test_a_redirect_may_have_a_space(settings: Path) -> None:
    async def handle(request: web.Request) -> web.Response:
        return (
            web.Response(body=b"found")
            if request.path == "/a b"
            else web.Response(status=307, headers={"Location": "/a b"})
        )

    async with answering(handle, settings) as address:
        assert await fetch(f"{address}/web") == b"found"
