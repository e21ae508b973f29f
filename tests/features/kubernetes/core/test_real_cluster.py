"""Exports on a real Kubernetes: the API server validates all examples, and the kubelet runs one deployed stack."""

import asyncio
import base64
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from lab import image
from lab.cluster import eventually
from lab.kubernetes import Kubernetes, kubernetes_lab, why_unavailable
from lab.workspace import run
from swarmlet.features.kubernetes.core import render_export_yaml
from swarmlet.features.kubernetes.core.preparation import PROGRAMS
from swarmlet.main.cli import app
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api
from tests.features.images.layer_builders import ACCOUNTS, a_layer, push_image
from tests.features.kubernetes.core.kubernetes_builders import REAL, exported
from tests.features.kubernetes.core.test_protection import NETWORKS
from tests.features.kubernetes.core.test_real_stacks import CONTENTS

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[4]
EXAMPLES = sorted([*ROOT.glob("docs/examples/*/compose.yaml"), *ROOT.glob("tests/system/applications/*/compose.yaml")])
SECRET = base64.b64encode(b"hunter2").decode()
DEADLINE_S = 120
SHOP = """
x-idle: &idle {image: swarmlet.internal/shop/plain, command: [sleep, "9999"], stop_grace_period: 1s}
services:
  app:
    <<: *idle
    command: [httpd, -f, -p, "80", -h, /seeded]
    user: app
    networks: {default: {aliases: [backend]}}
    volumes: ["data:/seeded"]
    secrets: [{source: key, uid: "1000", mode: 0400}, other]
  peers:
    <<: *idle
    image: swarmlet.internal/shop/unhealthy
    environment: {ID: "peer-{{.Task.Slot}}"}
    mem_limit: 4000g
    deploy: {replicas: 2}
  migrate: {<<: *idle, command: [echo, VERSION], restart: "no"}
  slow:
    <<: *idle
    command: [sh, -c, "sleep 20; exec httpd -f -p 80 -h /etc"]
    x-swarmlet: {health: {tcp: {port: 80}}}
    healthcheck: {interval: 1s, start_period: 5m, start_interval: 1s}
  client:
    <<: *idle
    command: [wget, -qO-, "http://slow/passwd"]
    restart: "no"
    depends_on: {slow: {condition: service_healthy}, app: {condition: service_started}}
  db:
    image: swarmlet.internal/shop/postgres
    command: [sh, -c, "test -s $$PGDATA/PG_VERSION || initdb --no-sync; exec postgres -k ''"]
    environment: {PGDATA: /database, PGHOST: 127.0.0.1, PGDATABASE: postgres}
    volumes: ["rows:/database"]
    secrets: [{source: key, uid: "1000", mode: 0400}]
volumes: {data: , rows: }
secrets: {key: {file: key}, other: {file: key}}
"""
OTHER_KINDS = """
services:
  web:
    image: x
    expose: [80]
    environment: {A: "y", B: "1e3", C: "089", D: "0o7"}
    cap_add: [SYS_ADMIN]
    volumes: ["share:/share"]
    deploy: {resources: {reservations: {cpus: 1}}, placement: {constraints: [node.labels.a==b]}}
    x-swarmlet:
      ingress: [{host: "*.example.org"}, {host: a.example.org, path: {exact: /x}}]
      autoscale: {min: 1, max: 3, cpu: 60%}
      connections: {drain: 20s}
  agent: {image: x, network_mode: host, volumes: [/state], deploy: {mode: global}}
  report: {image: x, volumes: [/scratch], x-swarmlet: {job: {schedule: "@daily"}}}
volumes: {share: {driver_opts: {type: nfs, device: ":/share"}}}
"""


@pytest.fixture(scope="module")
def kubernetes() -> Iterator[Kubernetes]:
    if reason := why_unavailable():
        pytest.skip(reason)
    with kubernetes_lab() as running:
        yield running


def validate(kubernetes: Kubernetes, text: str) -> None:
    kubernetes.kubectl("create", "--dry-run=server", "--validate=strict", "--filename=-", input_=text)


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: str(path.parent.relative_to(ROOT)))
def test_the_api_server_accepts_an_example(kubernetes: Kubernetes, path: Path) -> None:
    arguments = f"kubernetes export -f {path} --registry r.example --certificate-issuer acme --allow-unprotected"
    done = CliRunner().invoke(app, arguments, env={"DB_PASSWORD": "x", "RELEASE": "1"}, catch_exceptions=False)

    validate(kubernetes, done.stdout)


def test_the_api_server_accepts_real_stacks_and_all_kinds_of_objects(kubernetes: Kubernetes) -> None:
    for text in (NETWORKS, OTHER_KINDS, *(path.read_text() for path in REAL)):
        found = exported(text, CONTENTS, versions=(), allow_unprotected=True, certificate_issuer="acme")
        validate(kubernetes, render_export_yaml(found))


def build_base_layer(path: Path) -> bytes:
    image.build_archive(path)
    with tarfile.open(path, "a") as archive:
        for program in PROGRAMS.difference(image.APPLETS):
            link = tarfile.TarInfo(f"bin/{program}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(link)
    return path.read_bytes()


def build_postgres_layer(path: Path) -> tuple[bytes, Path]:
    """Return a layer with this machine's PostgreSQL, and the directory of its programs."""
    home = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parents[1]
    programs = [str(home / "bin" / name) for name in ("postgres", "initdb", "psql")]
    libraries = [*re.findall(r"(/\S+) \(0x", run("ldd", *programs)), *home.glob("lib/*.so")]
    with tarfile.open(path, "w", dereference=True) as archive:
        for file in {*programs, *libraries, f"/usr/share/postgresql/{home.name}", "/usr/share/zoneinfo/UTC"}:
            archive.add(file)
    return path.read_bytes(), home / "bin"


async def export_versions(kubernetes: Kubernetes, directory: Path, *layers: bytes) -> list[Any]:
    """Deploy two versions of the shop to an agent, export each, and copy the images to Kubernetes."""
    postgres, programs = build_postgres_layer(directory / "postgres.tar")
    async with a_single_node_agent(directory / "agent") as agent, an_api(agent) as api:
        await agent.consensus.read_barrier()
        await push_image(api, "plain", *layers)
        await push_image(api, "postgres", *layers, postgres, User="app", Env=[f"PATH={programs}:/bin"])
        without_shell = a_layer({f"bin/.wh.{program}": "" for program in PROGRAMS})
        check = {"Test": ["CMD", "cat", "/state/ready"], "StartPeriod": 3600 * 10**9, "StartInterval": 3 * 10**9}
        await push_image(
            api, "unhealthy", *layers, without_shell, User="app", Healthcheck=check, Volumes={"/state": {}}
        )
        views = []
        for version in ("one", "two"):
            body = {"compose": SHOP.replace("VERSION", version), "contents": {"key": SECRET}}
            response = await api.put("/v1/stacks/shop", json=body)
            assert response.ok, await response.text()
            response = await api.get(f"/v1/stacks/shop/export/kubernetes?registry={kubernetes.registry}")
            views.append(await response.json())
        for copy in views[0]["images"]:
            source = copy["source"].replace("swarmlet.internal", f"127.0.0.1:{api.port}").replace(":latest", "")
            options = ("--src-tls-verify=false", "--dest-tls-verify=false", f"--src-creds=admin:{TOKEN}")
            argv = ("skopeo", "copy", *options, f"docker://{source}", f"docker://{copy['target']}")
            await asyncio.to_thread(run, *argv, env=kubernetes.environment, timeout_s=DEADLINE_S)
        return views


class Shop:
    """The exported stack, in a namespace that enforces the Pod Security level `baseline`."""

    def __init__(self, kubernetes: Kubernetes, versions: list[Any]) -> None:
        self._kubernetes, self._versions = kubernetes, versions

    def kubectl(self, *arguments: str, input_: str = "") -> str:
        return self._kubernetes.kubectl("--namespace=exported", *arguments, input_=input_).strip()

    def apply(self, version: int) -> None:
        view = self._versions[version]
        objects = {(document["kind"], document["metadata"]["name"]): document for document in view["documents"]}
        for file in view["files"]:
            objects[file["kind"], file["name"]].setdefault("data", {})[file["key"]] = SECRET
        self.kubectl("apply", "--filename=-", input_=yaml.safe_dump_all(objects.values()))

    def run(self, pod: str, script: str) -> str:
        """Repeat a script until it succeeds with some output."""
        argv = ("exec", pod, "--", "busybox", "sh", "-ec", script)
        return eventually(f"{pod} runs {script}", lambda: self.kubectl(*argv), DEADLINE_S, 2.0)


@pytest.fixture(scope="module")
def shop(kubernetes: Kubernetes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    directory = tmp_path_factory.mktemp("shop")
    base = build_base_layer(directory / "base.tar")
    layers = base, a_layer(ACCOUNTS), a_layer({"seeded": None, "seeded/file": "seed"}, uid=1000)
    created = Shop(kubernetes, asyncio.run(export_versions(kubernetes, directory, *layers)))
    created.kubectl("create", "namespace", "exported")
    try:
        created.kubectl("label", "namespace", "exported", "pod-security.kubernetes.io/enforce=baseline")
        created.apply(0)
        yield created
    finally:
        print(created.kubectl("get", "pods,events"))  # noqa: T201 - shown if a test fails
        created.kubectl("delete", "namespace", "exported", "--wait=false")


def test_a_volume_is_seeded_once_and_keeps_its_owner_and_mode(shop: Shop) -> None:
    """kompose#1604 and docker-library/mysql#186."""
    show = "stat -c '%u %a' /seeded; ls -A /seeded"
    assert shop.run("app-1", f"{show}; mv /seeded/file /seeded/moved") == "1000 700\nfile"

    shop.kubectl("delete", "pod", "app-1")

    assert shop.run("app-1", show) == "1000 700\nmoved"


def test_postgres_accepts_its_directory_in_a_new_pod(shop: Shop) -> None:
    shop.run("db-1", "psql -c 'create table kept as select 42'")

    shop.kubectl("delete", "pod", "db-1")

    assert shop.run("db-1", "psql -Atc 'table kept'") == "42"


def test_a_container_is_hardened(shop: Shop) -> None:
    status = dict(re.findall(r"(\w+):\t(.*)", shop.run("app-1", "cat /proc/1/status")))

    assert (status["NoNewPrivs"], status["Seccomp"], int(status["CapBnd"], 16).bit_count()) == ("0", "2", 13)
    assert "serviceaccount" not in shop.run("app-1", "cat /proc/mounts")


def test_a_named_user_reads_its_secrets(shop: Shop) -> None:
    """Also kompose#1894 and kompose#1280: two secrets are two files."""
    output = shop.run("app-1", "cd /run/secrets; id -u; id -g; stat -c %u:%a key; cat key other")

    assert output.split() == ["1000", "1001", "1000:400", "hunter2hunter2"]


def test_an_alias_leads_to_a_low_port(shop: Shop) -> None:
    shop.run("app-1", "echo hello | tee /seeded/index.html")

    assert shop.run("peers-1", "timeout 20 wget -qO- http://backend/") == "hello"


def test_replicas_with_huge_limits_find_each_other_before_the_image_s_check_passes(shop: Shop) -> None:
    address = shop.run("peers-2", "hostname -i")
    shop.run("peers-1", f"nslookup -type=a peers-2.peers.exported.svc.cluster.local | grep -wF {address}")

    assert shop.run("peers-1", "echo $ID | tee /state/ready") == "peer-1"

    shop.kubectl("wait", "--for=condition=Ready", "pod/peers-1", f"--timeout={DEADLINE_S}s")
    assert shop.kubectl("get", "pod/peers-2", "--output=jsonpath={.status.containerStatuses[0].ready}") == "false"
    assert shop.kubectl("get", "pvc", "--output=jsonpath={.items[*].status.phase}").split() == ["Bound"] * 4


def test_a_job_that_is_not_retried_waits_for_its_dependencies(shop: Shop) -> None:
    """A plain `kubectl apply` starts all workloads at once."""
    client = "--selector=app.kubernetes.io/name=client"

    shop.kubectl("wait", "--for=condition=Complete", "jobs", client, f"--timeout={DEADLINE_S}s")

    assert "app:" in shop.kubectl("logs", client, "--container=client")


def test_a_changed_job_runs(shop: Shop) -> None:
    shop.apply(1)

    shop.kubectl("wait", "--for=condition=Complete", "jobs", "--all", f"--timeout={DEADLINE_S}s")
    assert sorted(shop.kubectl("logs", "--selector=app.kubernetes.io/name=migrate").split()) == ["one", "two"]
