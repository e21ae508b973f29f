"""Whatever `podman pull` can fetch on a host, a deploy can, except from the addresses that are forbidden."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from aiohttp import web

from lab.cluster import ApiFailure, Cluster, NotYet, cluster, eventually
from lab.fake_registry import (
    MIRROR,
    REGISTRY,
    Behaviour,
    Call,
    FakeInternet,
    FakeRepository,
    challenge,
    fake_internet,
    redirect,
)
from lab.workspace import run
from tests.system import registry_behaviours as behaviours
from tests.system.one_service import host_of

pytestmark = [pytest.mark.full, pytest.mark.parts(4)]
WITHIN_S = 60.0
HELPER = """#!/bin/sh\necho '{"Username": "ann", "Secret": "hush"}'\n"""
METADATA = "169.254.169.254"
LISTENER = """
import socket, sys
server = socket.create_server(("", 9000))
print("ready", flush=True)
while True:
    connection, _ = server.accept()
    open(sys.argv[1], "a").write(f"{connection.getsockname()}\\n")
    connection.close()
"""


class Lab:
    """A voter that reads the registry, and a worker that runs the tasks."""

    def __init__(self, lab: Cluster, internet: FakeInternet) -> None:
        self.cluster, self.internet, self._stacks = lab, internet, count()
        self.stack = ""

    def publish(self, behaviour: Behaviour | None = None, registry: str = REGISTRY, **options: Any) -> str:
        repository = self.internet.repository = FakeRepository(behaviour=behaviour)
        image = repository.add_image(**{"layer_sizes": (3_000_000, 100, 100), **options})
        repository.publish(repository.add_image("linux/arm/v7"), image)
        return f"{registry}/{repository.path}:1".lstrip("/")

    def deploy(self, image: str, node: int = 1) -> dict[str, Any]:
        placement = {"constraints": [f"node.hostname=={self.cluster.agents[node].name}"]}
        service = {"image": image, "stop_signal": "SIGKILL", "deploy": {"placement": placement}}
        self.stack = self.stack or f"app{next(self._stacks)}"
        request = {"compose": json.dumps({"services": {"web": service}}), "pulls": True}
        return dict(self.cluster.agents[0].request("PUT", f"/v1/stacks/{self.stack}", request, WITHIN_S))

    def list_tasks(self) -> list[dict[str, Any]]:
        return self.cluster.tasks(f"{self.stack}.web")

    def run(self, image: str) -> None:
        assert not self.deploy(image)["warnings"]

        def check_running() -> bool:
            tasks = self.list_tasks()
            if [task["phase"] for task in tasks] != ["running"]:
                raise NotYet(str([task["message"] for task in tasks]))
            return True

        eventually("it runs", check_running, WITHIN_S, 0.1)

    def pull_with_podman(self, image: str) -> str:
        """Return the error, if there is one."""
        host = host_of(self.cluster.agents[0])
        storage = [f"--{name}={host.directory}/control-{name}" for name in ("root", "runroot", "tmpdir")]
        command = [*host.enter(), *host.enter_mounts(), "podman", "--storage-driver=vfs", *storage, "pull", image]
        environment = {**os.environ, **host.engine_environment}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
        return done.stderr if done.returncode else ""

    def compare(self, behaviour: Behaviour | None = None, registry: str = REGISTRY, **options: Any) -> None:
        """Pull one new image with Podman, and run another."""
        error = self.pull_with_podman(self.publish(behaviour, registry or "docker.io", **options))
        assert not error or behaviour in behaviours.MAY_FAIL_IN_PODMAN, error
        self.run(self.publish(behaviour, registry, **options))


@pytest.fixture(scope="module")
def hosts() -> Iterator[Lab]:
    with cluster(2, "podman", workers=1) as lab, fake_internet(lab) as internet:
        lab.start()
        lab.agents[0].cli("policy", "set", "--vulnerabilities", "ignore")
        yield Lab(lab, internet)


@pytest.fixture
def lab(hosts: Lab) -> Iterator[Lab]:
    yield hosts
    if hosts.stack:
        with suppress(ApiFailure):
            hosts.cluster.agents[0].request("DELETE", f"/v1/stacks/{hosts.stack}")
    hosts.stack = ""
    hosts.internet.reset()


@pytest.fixture
def set_podman_variables(lab: Lab) -> Iterator[Callable[[dict[str, str]], None]]:
    yield lab.internet.restart_engines
    lab.internet.restart_engines({})


def test_docker_hub_by_a_short_name(lab: Lab) -> None:
    lab.compare(registry="")


@pytest.mark.parametrize("behaviour", behaviours.REGISTRY_BEHAVIOURS)
def test_registry(lab: Lab, behaviour: Behaviour) -> None:
    lab.compare(behaviour)

    assert not lab.deploy(f"{REGISTRY}/{lab.internet.repository.path}:1")["warnings"], "the tag is checked again"


@pytest.mark.parametrize("behaviour", behaviours.MIRROR_BEHAVIOURS)
def test_mirror(lab: Lab, behaviour: Behaviour) -> None:
    mirror = f'[[registry.mirror]]\nlocation = "{MIRROR}/cache"\npull-from-mirror = "tag-only"\n'
    lab.internet.write("containers/registries.conf.d/mirror.conf", f'[[registry]]\nlocation = "{REGISTRY}"\n{mirror}')

    lab.compare(behaviour)


@pytest.mark.parametrize("suffix", ["", "+zstd"])
def test_layer_compression(lab: Lab, suffix: str) -> None:
    def compress(layer: bytes) -> bytes:
        return subprocess.run(["zstd" if suffix else "cat"], input=layer, capture_output=True, check=True).stdout

    lab.compare(compression=(suffix, compress))


@pytest.mark.parametrize(
    ("behaviour", "content"),
    [
        (behaviours.needs_password, {"auths": {f"https://{REGISTRY}/v1/": {"auth": behaviours.LOGIN}}}),
        (behaviours.needs_basic_authentication, {"auths": {f"{REGISTRY}/team": {"auth": behaviours.LOGIN}}}),
        (behaviours.needs_refresh_token, {"auths": {REGISTRY: {"auth": "MDAwMDo=", "identitytoken": "hush"}}}),
    ],
)
def test_login_of_the_host(lab: Lab, behaviour: Behaviour, content: object) -> None:
    (lab.internet.home / ".docker").mkdir()
    (lab.internet.home / ".docker/config.json").write_text(json.dumps(content))

    lab.compare(behaviour)


@pytest.mark.parametrize("place", ["registries.conf", "auth.json"])
def test_credential_helper_in_the_path_of_podman_alone(
    lab: Lab, set_podman_variables: Callable[[dict[str, str]], None], place: str
) -> None:
    """moby/moby#31063."""
    home = lab.internet.home
    (home / "docker-credential-lab").write_text(HELPER)
    (home / "docker-credential-lab").chmod(0o755)
    (home / "auth.json").write_text(json.dumps({"credHelpers": {REGISTRY: "lab"}} if place == "auth.json" else {}))
    if place == "registries.conf":
        lab.internet.write("containers/registries.conf.d/helper.conf", 'credential-helpers = ["lab"]\n')
    set_podman_variables({"PATH": f"{home}:{os.environ['PATH']}", "REGISTRY_AUTH_FILE": str(home / "auth.json")})

    lab.compare(behaviours.needs_password)


@pytest.mark.parametrize(("port", "setting"), [(5001, "certs.d"), (5002, "insecure"), (5003, "plain")])
def test_private_certificate(lab: Lab, port: int, setting: str) -> None:
    """canonical/microk8s#4864, containerd/containerd#3882."""
    internet, address = lab.internet, f"{REGISTRY}:{port}"
    internet.listen(port, None if setting == "plain" else internet.make_certificate(setting))
    if setting == "certs.d":
        internet.write(f"containers/certs.d/{address}/ca.crt", (internet.directory / "certs.d/ca.crt").read_text())
    else:
        internet.write("containers/registries.conf", f'[registries.insecure]\nregistries = ["{address}"]\n')

    async def issue_tokens_at_the_usual_port(call: Call) -> web.Response | None:
        is_open = call.kind in ("token", "cdn") or call.is_authorized
        return None if is_open else challenge(f'Bearer realm="https://{REGISTRY}/token"')

    lab.compare(issue_tokens_at_the_usual_port, address)


def test_proxy_that_only_podman_has(lab: Lab, set_podman_variables: Callable[[dict[str, str]], None]) -> None:
    """k3s-io/k3s#2026."""
    gateway = lab.internet.gateway

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.close()

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if behaviours.LOGIN.encode() not in await reader.readuntil(b"\r\n\r\n"):
            writer.close()
            return
        far_reader, far_writer = await asyncio.open_connection(gateway, 443)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(relay(reader, far_writer), relay(far_reader, writer), return_exceptions=True)

    lab.internet.serve(asyncio.start_server(tunnel, gateway, 3128))
    lab.internet.write("hosts", "127.0.0.1 localhost\n")
    set_podman_variables({"https_proxy": f"http://ann:hush@{gateway}:3128", "no_proxy": "10.0.0.0/8,.example.org"})

    lab.compare()


def test_dead_first_name_server(lab: Lab) -> None:
    """google/go-containerregistry#1517."""
    gateway, end = lab.internet.gateway, threading.Event()

    def answer() -> None:
        while not end.is_set():
            with suppress(TimeoutError):
                query, client = server.recvfrom(512)
                question = query[12 : query.index(b"\0", 12) + 5]
                is_ipv4 = question[-4:-2] == b"\0\1"
                record = b"\xc0\x0c\0\1\0\1\0\0\0\x3c\0\4" + socket.inet_aton(gateway) if is_ipv4 else b""
                server.sendto(query[:2] + b"\x81\x80\0\1\0" + bytes([is_ipv4, 0, 0, 0, 0]) + question + record, client)

    host = host_of(lab.cluster.agents[0])
    run(*host.enter(), "nft", "add table inet dead; add chain inet dead in { type filter hook input priority 0; }")
    run(*host.enter(), "nft", "add rule inet dead in ip daddr 127.0.0.53 drop")
    lab.internet.write("hosts", "127.0.0.1 localhost\n")
    lab.internet.write("resolv.conf", f"nameserver 127.0.0.53\nnameserver {gateway}\n")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((gateway, 53))
        server.settimeout(0.2)
        (thread := threading.Thread(target=answer)).start()
        try:
            lab.compare(layer_sizes=())
        finally:
            end.set()
            thread.join()


def test_t8_9_a_hostile_registry_reaches_neither_metadata_nor_loopback_on_any_node(lab: Lab) -> None:
    reached, workspace = lab.internet.directory / "reached", lab.cluster.workspace
    for host in map(host_of, lab.cluster.agents):
        run(*host.enter(), "ip", "address", "add", f"{METADATA}/32", "dev", "lo")
        workspace.spawn(
            [*host.enter(), sys.executable, "-c", LISTENER, str(reached)], log := host.directory / "listener"
        )
        eventually("it listens", lambda file=log: "ready" in file.read_text(), WITHIN_S)

    def lure(kind: str, target: str) -> Behaviour:
        async def respond(call: Call) -> web.Response | None:
            if "aiohttp" in call.request.headers["User-Agent"] and kind == "podman":
                return web.Response(status=400)
            if kind == "realm":
                return challenge(f'Bearer realm="https://{target}:9000/token"')
            return redirect(f"http://{target}:9000/") if kind in (call.kind, "podman") or call.is_layer else None

        return respond

    for target in (METADATA, "127.0.0.1", "loopback.example.org", "[::ffff:127.0.0.1]", "0.0.0.0"):
        for kind in ("realm", "manifests"):
            with pytest.raises(ApiFailure, match="leads to a loopback or metadata address"):
                lab.deploy(lab.publish(lure(kind, target)))
    with pytest.raises(ApiFailure, match="leads to a loopback or metadata address"):
        lab.deploy("127.0.0.1:9000/web")
    for node, (kind, message) in (
        (node, case) for node in (0, 1) for case in (("layer", "loopback"), ("podman", "400"))
    ):
        lab.deploy(lab.publish(lure(kind, METADATA)), node)
        eventually("the pull fails", lambda text=message: text in json.dumps(lab.list_tasks()), WITHIN_S)
        lab.cluster.agents[0].cli("rm", lab.stack, "--yes")
    assert not reached.exists()

    assert lab.pull_with_podman(lab.publish(lure("podman", METADATA)))
    assert METADATA in reached.read_text(), "the trap works"


async def pull_limit_reached(call: Call) -> web.Response | None:
    return web.Response(status=429, headers={"Retry-After": "3600"}) if call.kind == "manifests" else None


@pytest.mark.parametrize(
    ("behaviour", "platform", "message"),
    [
        (pull_limit_reached, "linux/amd64", f"try again in 60 min, or raise it with 'swarmlet image login {REGISTRY}'"),
        (behaviours.needs_password, "linux/amd64", "denies access to the user 'ann' (check the name, or renew the"),
        (None, "linux/s390x", "is built for linux/arm/v7, linux/s390x, and cannot run on node2: use an image for"),
    ],
)
def test_a_refusal_has_one_message_with_the_fix_and_leaves_the_release_alone(
    lab: Lab, behaviour: Behaviour | None, platform: str, message: str
) -> None:
    lab.run(lab.publish())
    before = lab.cluster.agents[0].get(f"/v1/services/{lab.stack}.web")["revision"], lab.list_tasks()[0]["id"]
    (lab.internet.home / ".docker").mkdir()
    (lab.internet.home / ".docker/config.json").write_text(json.dumps({"auths": {REGISTRY: {"auth": "YW5uOm9sZA=="}}}))
    service = {
        "image": lab.publish(behaviour, platform=platform),
        "deploy": {"placement": {"constraints": ["node.role==worker"]}},
    }
    (file := lab.internet.directory / "compose.yaml").write_text(json.dumps({"services": {"web": service}}))

    for _ in range(2):
        refused = lab.cluster.agents[0].cli("deploy", lab.stack, "-f", str(file), check=False)
        assert refused.returncode != 0 and " ".join(refused.stderr.split()).count(message) == 1, refused.stderr

    assert behaviour is not pull_limit_reached or lab.internet.repository.counts["manifests"] == 1
    assert before == (lab.cluster.agents[0].get(f"/v1/services/{lab.stack}.web")["revision"], lab.list_tasks()[0]["id"])


def test_the_health_check_of_an_oci_image_counts(lab: Lab) -> None:
    check = {"Test": ["CMD", "/false"], "Interval": 10**9, "Retries": 1}

    lab.deploy(lab.publish(config={"Healthcheck": check}))

    eventually(
        "it is unhealthy", lambda: any(task["health"] == "unhealthy" for task in lab.list_tasks()), WITHIN_S, 0.1
    )


def test_podman_gets_a_layer_before_the_registry_has_sent_all_of_it(lab: Lab) -> None:
    may_finish, host = threading.Event(), host_of(lab.cluster.agents[1])

    async def pause_halfway(call: Call) -> web.StreamResponse | None:
        content = call.repository.files[call.name][1] if call.is_layer else b""
        if len(content) < 10_000_000:
            return None
        response = web.StreamResponse(headers={"Content-Length": str(len(content))})
        await response.prepare(call.request)
        await response.write(content[:-1000])
        await asyncio.to_thread(may_finish.wait, WITHIN_S)
        await response.write(content[-1000:])
        return response

    def count_loopback_bytes() -> int:
        (link,) = json.loads(run(*host.enter(), "ip", "-json", "-statistics", "link", "show", "lo"))
        return int(link["stats64"]["tx"]["bytes"])

    before, image = count_loopback_bytes(), lab.publish(pause_halfway, layer_sizes=(20_000_000,))
    lab.deploy(image)
    try:
        eventually("most of it has reached Podman", lambda: count_loopback_bytes() - before > 15_000_000, WITHIN_S / 2)
    finally:
        may_finish.set()
    lab.run(image)
