"""The registry of three real voters and a worker, with a minimal client and with real ones."""

import asyncio
import io
import json
import os
import shutil
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from lab import conda_tools, docker_engine
from lab.cluster import Agent, Cluster, cluster, eventually
from lab.workspace import run
from swarmlet.cluster.pki.trust_file import load_trust_bundle
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.model.images import MANIFEST_BYTES_MAX
from tests.features.images.oci_builders import a_manifest
from tests.features.images.registry.registry_builders import Registry

pytestmark = pytest.mark.cluster
LARGE_BYTES = 12 * 1024 * 1024
"""More than a peer message or a buffered request may have."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with cluster(4, "process", workers=1) as lab:
        lab.start()
        yield lab


@pytest.fixture(scope="module")
def token(lab: Cluster) -> str:
    expected = {"name": "ci", "role": "deployer", "stacks": ["shop"]}
    return str(lab.agents[0].request("POST", "/v1/access/tokens", expected)["credential"])


@pytest.fixture
async def nodes(lab: Cluster, token: str) -> AsyncIterator[list[Registry]]:
    """A deployer's client for each node. The last node is the worker."""
    async with AsyncExitStack() as stack:
        sessions = [aiohttp.ClientSession(f"http://{address_of(agent)}") for agent in lab.agents]
        yield [Registry(await stack.enter_async_context(session), token) for session in sessions]


def address_of(agent: Agent) -> str:
    return f"{agent.host.address}:8420"


def find_copies(lab: Cluster, digest: str) -> list[Agent]:
    name = digest.removeprefix("sha256:")
    return [agent for agent in lab.agents if Path(f"{agent.data_directory}-images/blobs/{name}").exists()]


async def test_worker_streams_pushes_and_pulls_through_a_voter(lab: Cluster, nodes: list[Registry]) -> None:
    worker, layer = nodes[-1], os.urandom(LARGE_BYTES)
    path = f"shop/web/blobs/{compute_digest(layer)}"

    manifest = await worker.push_image("shop/web", layer, "1")

    assert len(copies := find_copies(lab, compute_digest(layer))) == 2 and lab.agents[-1] not in copies
    assert (await worker.send("GET", "shop/web/manifests/1")).body == manifest
    assert (await worker.send("GET", "shop/web/tags/list")).json["tags"] == ["1"]
    assert (await worker.send("HEAD", path)).headers["Content-Length"] == str(LARGE_BYTES)
    assert (await worker.send("GET", path)).body == layer
    assert (await worker.send("GET", path, Range="bytes=5-")).body == layer[5:]
    assert (await worker.send("POST", "bank/api/blobs/uploads/", layer)).error == (403, "DENIED")
    assert (await worker.send("PUT", "shop/web/manifests/2", manifest.ljust(MANIFEST_BYTES_MAX))).status == 201
    assert (await worker.send("PUT", "shop/web/manifests/2", layer)).error == (413, "MANIFEST_INVALID")
    records = (await asyncio.to_thread(lab.agents[0].get, "/v1/audit"))["items"]
    (pushed,) = (record for record in records if record["target"] == "/v2/shop/web/manifests/1")
    assert (pushed["who"], pushed["source"].endswith("via node4")) == ("token:ci", True)


async def test_upload_continues_through_any_node(nodes: list[Registry]) -> None:
    location = await nodes[1].start_upload("shop/web")

    for offset, node in enumerate(nodes):
        assert (await node.send("PATCH", location, b"x", Content_Range=f"{offset}-{offset}")).status == 202

    assert (await nodes[0].send("GET", location)).headers["Range"] == "0-3"
    assert (await nodes[3].send("PUT", f"{location}?digest={compute_digest(b'xxxx')}")).status == 201


async def test_digest_of_a_moved_tag_is_known_on_every_node_at_once(nodes: list[Registry]) -> None:
    """spegel#1378: the tag resolved, but its digest was not found."""
    for number, node in enumerate(nodes):
        manifest = await node.push_image("shop/moving", b"%d" % number, "latest")

        paths = [f"shop/moving/manifests/{reference}" for reference in ("latest", compute_digest(manifest))]
        replies = await asyncio.gather(*(other.send("GET", path) for other in nodes for path in paths))

        assert {reply.body for reply in replies} == {manifest}


class Clients:
    """Runs real registry clients with their own credential files, and with the cluster's CA for TLS."""

    def __init__(self, lab: Cluster, token: str, directory: Path) -> None:
        self.token, self.directory = token, directory
        self.voter, self.worker = address_of(lab.agents[0]), address_of(lab.agents[-1])
        (directory / "certs").mkdir()
        (directory / "certs/ca.crt").write_text("".join(load_trust_bundle(lab.agents[0].data_directory).roots))
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "DOCKER_CONFIG": str(directory / "docker"),
            "REGISTRY_AUTH_FILE": str(directory / "auth.json"),
            "SSL_CERT_FILE": str(directory / "certs/ca.crt"),
        }
        self.root_archive = directory / "root.tar"
        with tarfile.open(self.root_archive, "w") as archive:
            member = tarfile.TarInfo("data")
            member.size = LARGE_BYTES
            archive.addfile(member, io.BytesIO(os.urandom(LARGE_BYTES)))

    def run(self, program: str, *argv: object) -> str:
        if program in conda_tools.VERSIONS:
            if reason := conda_tools.why_unavailable(program):
                pytest.skip(reason)
            program = str(conda_tools.install(program))
        elif not shutil.which(program, path=self.environment["PATH"]):
            pytest.skip(f"{program} is not installed")
        return run(program, *map(str, argv), env=self.environment, timeout_s=180).strip()


@pytest.fixture
def clients(lab: Cluster, token: str, tmp_path: Path) -> Clients:
    return Clients(lab, token, tmp_path)


@pytest.mark.full
def test_crane_and_skopeo_copy_an_index_between_nodes(clients: Clients) -> None:
    source, copy = f"{clients.voter}/shop/crane", f"{clients.worker}/shop/skopeo"
    clients.run("crane", "auth", "login", clients.voter, "-u", "ci", "-p", clients.token)
    for architecture in ("amd64", "arm64"):
        clients.run("crane", "append", "-f", clients.root_archive, "-t", f"{source}:{architecture}")
        clients.run("crane", "mutate", "--set-platform", f"linux/{architecture}", f"{source}:{architecture}")
    clients.run("crane", "index", "append", "-m", f"{source}:amd64", "-m", f"{source}:arm64", "-t", f"{source}:all")
    clients.run("crane", "copy", f"{source}:all", f"{source}-mounted:all")
    login = f"ci:{clients.token}"

    options = ("--src-creds", login, "--dest-creds", login, "--dest-tls-verify=false")
    clients.run("skopeo", "copy", "--all", *options, f"docker://{source}:all", f"docker://{copy}:1")

    assert "PASS" in clients.run("crane", "validate", "--remote", f"{clients.voter}/shop/skopeo:1")
    assert len({clients.run("crane", "digest", name) for name in (f"{source}:all", f"{source}-mounted:all")}) == 1
    assert "shop/skopeo" in clients.run("crane", "catalog", clients.voter).split()
    clients.run("skopeo", "delete", "--creds", login, "--tls-verify=false", f"docker://{copy}:1")
    assert clients.run("crane", "ls", f"{clients.voter}/shop/skopeo") == ""
    with pytest.raises(RuntimeError, match=r"DENIED.*lacks the permission 'read'"):
        clients.run("crane", "ls", f"{clients.voter}/bank/api")


@pytest.mark.full
def test_oras_attaches_and_discovers_an_artifact(clients: Clients, monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"{clients.voter}/shop/oras"
    monkeypatch.chdir(clients.directory)
    Path("sbom.json").write_text("{}\n")
    clients.run("oras", "login", clients.voter, "-u", "ci", "-p", clients.token)
    clients.run("oras", "push", f"{name}:1", "root.tar")

    clients.run("oras", "attach", "--artifact-type", "application/sbom+json", f"{name}:1", "sbom.json")

    found = clients.run("oras", "discover", "--artifact-type", "application/sbom+json", "--format", "json", f"{name}:1")
    (referrer,) = json.loads(found)["manifests"]
    clients.run("oras", "pull", "-o", "pulled", referrer["reference"])
    assert Path("pulled/sbom.json").read_text() == "{}\n"
    assert clients.run("oras", "repo", "tags", name) == "1"  # no fallback tag, so it used the referrers API


@pytest.mark.full
def test_podman_pushes_over_tls_and_pulls_through_the_worker(clients: Clients) -> None:
    storage = ("--root", clients.directory / "root", "--runroot", f"/run/swarmlet-test-{os.getpid()}")
    podman = ("podman", *storage, "--tmpdir", clients.directory / "tmp", "--storage-driver", "vfs")
    certificates, name = f"--cert-dir={clients.directory}/certs", f"{clients.voter}/shop/podman:1"
    try:
        image = clients.run(*podman, "import", "--quiet", clients.root_archive, name).removeprefix("sha256:")
        with pytest.raises(RuntimeError, match="invalid username/password"):
            clients.run(*podman, "login", certificates, "-u", "ci", "-p", "wrong", clients.voter)
        clients.run(*podman, "login", certificates, "-u", "ci", "-p", clients.token, clients.voter)
        clients.run(*podman, "push", certificates, name)
        clients.run(*podman, "rmi", name)

        options = ("--quiet", "--tls-verify=false", "--creds", f"ci:{clients.token}")
        assert clients.run(*podman, "pull", *options, f"{clients.worker}/shop/podman:1") == image
    finally:
        shutil.rmtree(storage[-1], ignore_errors=True)


@pytest.mark.full
def test_docker_logs_in_pushes_and_pulls(lab: Cluster, clients: Clients) -> None:
    root, _ = docker_engine.install_programs()
    path = clients.environment["PATH"] = f"{root}/usr/sbin:{root}/usr/bin:{os.environ['PATH']}"
    home, name = lab.workspace.path / "docker", f"{clients.voter}/shop/docker:1"
    home.mkdir()
    (home / "daemon.json").write_text("{}")
    clients.environment["DOCKER_HOST"] = f"unix://{home}/sock"
    paths = f"--data-root {home}/data --exec-root {home}/exec -p {home}/pid --config-file {home}/daemon.json"
    options = "--bridge none --iptables=false --ip6tables=false --ip-forward=false --storage-driver vfs"
    script = f"{docker_engine.MOUNT_PRIVATE} && exec dockerd {paths} {options} -H unix://{home}/sock"
    daemon = lab.agents[0].host.start(["unshare", "-m", "sh", "-c", script], "docker.log", env={"PATH": path})
    try:
        eventually("Docker listens", (home / "sock").exists, 60)
        image = clients.run("docker", "import", clients.root_archive, name)
        clients.run("docker", "login", "-u", "ci", "-p", clients.token, clients.voter)
        clients.run("docker", "push", name)
        clients.run("docker", "rmi", name)
        clients.run("docker", "login", "-u", "ci", "-p", clients.token, clients.worker)

        clients.run("docker", "pull", pulled := f"{clients.worker}/shop/docker:1")

        assert clients.run("docker", "inspect", "--format", "{{.Id}}", pulled) == image
    finally:
        daemon.terminate()
        daemon.wait(60)


async def test_acknowledged_push_survives_the_node_that_took_it(lab: Cluster, nodes: list[Registry]) -> None:
    """This must be the module's last test, since it leaves a node down."""
    unfinished = await nodes[0].start_upload("shop/web")
    await nodes[0].push_image("shop/web", layer := os.urandom(1000), "last")

    lab.agents[0].kill()

    assert (await nodes[1].send("GET", f"shop/web/blobs/{compute_digest(layer)}")).body == layer
    assert (await nodes[2].send("GET", f"shop/web/manifests/{compute_digest(a_manifest(layer))}")).status == 200
    orphaned = await nodes[2].send("PATCH", unfinished, b"more")
    assert orphaned.error == (503, "UNKNOWN") and b"push again" in orphaned.body
