"""`swarmlet kubernetes migrate` from one Podman host to a real kubelet."""

import itertools
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tarfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path

import pytest

from lab import image
from lab.cluster import SWARMLET, ApiFailure, Cluster, cluster, eventually, fetch_body
from lab.distribution import CantBeHad
from lab.image_layouts import ARCHITECTURE, write_layout
from lab.kubernetes import SMALL_DISK, Kubernetes
from lab.projects import GUESTBOOK_PORT, NOTES_PORT, RESPONSE_TIMEOUT_S, GuestbookProject, NotesProject, Project
from lab.upstream import Upstream, stand_ins
from lab.workspace import run
from swarmlet.features.images.client.protocol import OCI_INDEX
from swarmlet.features.kubernetes.commands.migration.commands import COPY_IMAGE

pytestmark = pytest.mark.full

COPY_PROGRAMS = [
    "awk",
    "bash",
    "cat",
    "chmod",
    "du",
    "mkdir",
    "mv",
    "rm",
    "sha256sum",
    "sleep",
    "stat",
    "sync",
    "tar",
    "tee",
]
DEADLINE_S = 180.0
LOCKED = "the volumes are locked"
SHOP = Path(__file__).parent / "migration" / "shop"


class Move:
    """A deployed project, and a new namespace to migrate it to."""

    def __init__(self, project: Project, kubernetes: Kubernetes, port: int) -> None:
        self.project, self.kubernetes, self.port = project, kubernetes, port
        self.agent, self.namespace = project.cluster.agents[0], f"test-{secrets.token_hex(3)}"
        self.source = self.agent.host.address, port
        self.kubectl("create", "namespace", self.namespace)
        project.deploy()

    def kubectl(self, *arguments: str, input_: str = "") -> str:
        return self.kubernetes.kubectl(f"--namespace={self.namespace}", *arguments, input_=input_)

    def target(self) -> tuple[str, int]:
        return self.kubernetes.address, self.kubernetes.node_port(self.namespace, self.port)

    def claim_path(self) -> Path:
        return self.kubernetes.volume_path(
            self.namespace, self.kubectl("get", "pvc", "--output=name").split("/")[1].strip()
        )

    def volume_path(self) -> Path:
        volume = self.agent.get(f"/v1/volumes/{self.project.stack}_data")
        return Path(f"{self.agent.data_directory}-volumes", volume["id"], "data").resolve()

    def migrate(
        self, *options: str, status: int = 0, at: str = "", do: Callable[[int], object] = lambda _: None
    ) -> str:
        """Run the command and return its output. `do` gets its process group once it has printed `at`."""
        kubernetes, output = self.kubernetes, ""
        argv = [SWARMLET, "kubernetes", "migrate", self.project.stack, f"--kubeconfig={kubernetes.kubeconfig}", "--yes"]
        argv += [f"--registry={kubernetes.registry}/{self.namespace}", f"--namespace={self.namespace}", *options]
        environment = os.environ | kubernetes.environment | {"SWARMLET_ADDR": f"unix://{self.agent.socket}"}
        with subprocess.Popen(
            argv, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
        ) as process:
            for line in process.stdout or ():
                sys.stdout.write(line)
                if at and at in line and at not in output:
                    do(process.pid)
                output += line
        assert process.returncode == status and at in output, output
        return output

    def overtake(self, at: str) -> str:
        """Pause one command while a second one completes the migration, and return the second one's output."""
        outputs = []

        def run_another(group: int) -> None:
            os.killpg(group, signal.SIGSTOP)
            try:
                outputs.append(self.migrate())
            finally:
                os.killpg(group, signal.SIGCONT)

        self.migrate(at=at, do=run_another, status=1)
        return outputs[0]


def list_with_libraries(*programs: str) -> list[str]:
    return sorted({*programs, *re.findall(r"(/\S+) \(0x", run("ldd", *programs))})


@pytest.fixture(scope="module", autouse=True)
def copy_image(kubernetes: Kubernetes) -> None:
    """Stand in for Debian's image with this machine's programs."""
    files = list_with_libraries(*(f"/bin/{name}" for name in COPY_PROGRAMS))
    kubernetes.push_files(lambda path: run("tar", "-chf", str(path), *files), COPY_IMAGE.removeprefix("docker.io/"))


@pytest.fixture
def host() -> Iterator[Cluster]:
    with cluster(1, "podman") as lab:
        lab.policy_level = None
        yield lab


@pytest.fixture
def notes(host: Cluster, kubernetes: Kubernetes) -> Iterator[Move]:
    host.start(timeout_s=60)
    move = Move(NotesProject(host, has_volume=True), kubernetes, NOTES_PORT)
    assert add_note(move.source, "first") == ["first"]
    yield move
    move.kubectl("delete", "namespace", move.namespace, "--wait=false")


def add_note(address: tuple[str, int], note: str) -> list[str]:
    """Wait until the service responds, store a note, and return all notes."""
    eventually("the service responds", lambda: fetch_body(*address), DEADLINE_S, 0.5)
    return fetch_body(*address, f"/?{note}", RESPONSE_TIMEOUT_S).split()[:-1]


def check_guestbook(address: tuple[str, int], guest: str) -> list[str]:
    """Assert what the example must do wherever it runs, and return its guests."""
    assert eventually("it responds", lambda: fetch_body(*address, "/health"), DEADLINE_S, 0.5) == "ok"
    *before, footer = fetch_body(*address, "/", RESPONSE_TIMEOUT_S).splitlines()
    page = fetch_body(*address, "/", RESPONSE_TIMEOUT_S, {"name": guest})
    assert page.splitlines() == [*before, guest, footer] and footer == "Thanks for visiting"
    assert {fetch_body(*address, "/", RESPONSE_TIMEOUT_S) for _ in range(6)} == {page}
    return [*before, guest]


@contextmanager
def signing(address: tuple[str, int]) -> Iterator[list[str]]:
    """Keep adding guests during the block, and yield those that were acknowledged."""
    acknowledged, done = list[str](), threading.Event()

    def sign() -> None:
        for name in map(str, itertools.count()):
            with suppress(OSError, HTTPException, ApiFailure):
                fetch_body(*address, "/", RESPONSE_TIMEOUT_S, {"name": name})
                acknowledged.append(name)
            if done.wait(0.2):
                return

    (thread := threading.Thread(target=sign)).start()
    try:
        yield acknowledged
    finally:
        done.set()
        thread.join()


def describe_files(root: Path) -> dict[str, object]:
    found = {}
    for path in (root, *root.rglob("*")):
        stat = path.lstat()
        content = path.readlink() if path.is_symlink() else path.is_file() and hash(path.read_bytes())
        attributes = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)}
        found[str(path.relative_to(root))] = stat.st_mode, stat.st_uid, stat.st_gid, stat.st_nlink, content, attributes
    return found


def test_the_guestbook_behaves_the_same_and_keeps_every_acknowledged_row(host: Cluster, kubernetes: Kubernetes) -> None:
    try:
        upstream = Upstream(host, stand_ins())
    except CantBeHad as reason:
        pytest.skip(str(reason))
    host.start(timeout_s=60)
    move = Move(GuestbookProject(host), kubernetes, GUESTBOOK_PORT)
    upstream.stop()
    assert check_guestbook(move.source, "Ada") == ["Ada"]

    with signing(move.source) as acknowledged:
        output = move.migrate("--timeout=600")

    migrated = check_guestbook(move.target(), "Grace")
    assert acknowledged and {"Ada", *acknowledged} < set(migrated)
    assert move.project.environment["DB_PASSWORD"] not in output
    assert "last-applied" not in move.kubectl("get", "secrets", "--output=json")
    move.kubectl("delete", "namespace", move.namespace, "--wait=false")
    move.agent.cli("kubernetes", "unlock", "guestbook", "--yes")
    eventually("the source's database is back", lambda: fetch_body(*move.source), DEADLINE_S, 0.5)
    assert check_guestbook(move.source, "Grace") == migrated


def write_postgres_files(path: Path) -> None:
    """Write a root file system with BusyBox and this machine's PostgreSQL, which is linked to `/postgres`."""
    home = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parents[1]
    names = ("bin/postgres", "bin/initdb", "bin/psql", "bin/pg_isready", "lib/plpgsql.so", "lib/dict_snowball.so")
    files = list_with_libraries(*(str(home / name) for name in names))
    image.build_archive(path)
    with tarfile.open(path, "a", dereference=True) as archive:
        for file in (*files, f"/usr/share/postgresql/{home.name}", "/usr/share/zoneinfo/UTC"):
            archive.add(file)
        link = tarfile.TarInfo("postgres")
        link.type, link.linkname = tarfile.SYMTYPE, str(home)
        archive.addfile(link)
        database = tarfile.TarInfo("database")
        database.type, database.uid, database.mode = tarfile.DIRTYPE, 999, 0o700
        archive.addfile(database)


def test_a_database_an_init_service_and_an_application_migrate_unchanged(host: Cluster, kubernetes: Kubernetes) -> None:
    host.start(timeout_s=60)
    project = Project(host, "shop", SHOP)
    write_postgres_files(project.directory / "app/postgres.tar")
    move = Move(project, kubernetes, 8080)
    assert add_note(move.source, "ada") == ["ada"]

    output = move.migrate()

    assert add_note(move.target(), "grace") == ["ada", "grace"]
    assert fetch_body(*move.target(), "/conf/pages/title.txt").strip() == "The shop"
    assert re.search(r"apply deployment/web once job/migrate-\w+ has succeeded", output)
    job, web = json.loads(move.kubectl("get", "jobs,deployments", "--output=json"))["items"]
    assert "failed" not in job["status"]
    assert job["status"]["completionTime"] <= web["metadata"]["creationTimestamp"]
    assert "trial" not in move.kubectl("get", "pods", "--output=name")
    move.kubectl("delete", "namespace", move.namespace, "--wait=false")


def test_a_stateless_stack_keeps_running_and_takes_its_files_and_cached_platforms_along(
    host: Cluster, kubernetes: Kubernetes, tmp_path: Path
) -> None:
    upstream, layout = Upstream(host), write_layout(tmp_path / "image", "v1")
    other = write_layout(tmp_path / "other", "v2")
    children = []
    for part, architecture in ((layout, ARCHITECTURE), (other, "s390x")):
        upstream.push(part, f"library/multi:{architecture}")
        (child,) = json.loads((part.path / "index.json").read_text())["manifests"]
        children.append(child | {"platform": {"os": "linux", "architecture": architecture}})
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children})
    url = f"http://{upstream.address}/v2/library/multi/manifests/1"
    run("curl", "-fsS", "--noproxy", "*", "-XPUT", f"-HContent-Type: {OCI_INDEX}", "--data", index, url)
    host.start(timeout_s=60)
    project = Project(host, "site")
    (project.directory / "pages/sub").mkdir(parents=True)
    (project.directory / "pages/sub/a.txt").write_text("a page")
    web = {"image": "docker.io/library/multi:1", "ports": ["8080:8080"], "volumes": ["./pages:/www/pages:ro"]}
    report = {"image": web["image"], "command": ["true"], "x-swarmlet": {"job": {"schedule": "@daily"}}}
    (project.directory / "compose.yaml").write_text(json.dumps({"services": {"web": web, "report": report}}))
    move = Move(project, kubernetes, 8080)

    move.overtake(at="pushing")

    assert move.kubectl("get", "deployments", "--output=name"), "the superseded command deleted nothing"
    assert move.kubectl("get", "cronjobs", "--output=name").split() == ["cronjob.batch/report"]
    assert [job["is_stopped"] for job in move.agent.get("/v1/jobs")["items"]] == [True], "it does not run on both sides"
    for address in (move.source, move.target()):
        assert eventually("it responds", partial(fetch_body, *address, "/pages/sub/a.txt"), DEADLINE_S) == "a page"
    move.kubectl("delete", "namespace", move.namespace, "--wait=false")


def test_several_volumes_reach_their_own_pods_and_a_late_foreign_object_is_kept(notes: Move) -> None:
    compose = json.loads((file := notes.project.directory / "compose.yaml").read_text())
    compose["volumes"]["shards"] = {}
    compose["services"]["db"] = {
        "build": ".",
        "stop_grace_period": "1s",
        "volumes": ["shards:/shard", "/anonymous"],
        "deploy": {"replicas": 2},
        "x-swarmlet": {"volume_mode": "per-replica"},
    }
    file.write_text(json.dumps(compose))
    notes.project.deploy()
    for slot in (1, 2):
        notes.agent.cli("exec", f"notes.db.{slot}", "sh", "-c", f"echo s{slot} >/shard/f; echo a{slot} >/anonymous/f")
    create = ("create", "service", "clusterip", "web-published", "--tcp=81")

    output = notes.migrate(at="copied all", do=lambda _: notes.kubectl(*create), status=1)

    assert "service/web-published exists and is not from this migration" in output
    assert "nodePort" not in notes.kubectl("get", "services", "--output=json")
    assert add_note(notes.source, "second") == ["first", "second"]
    notes.kubectl("delete", "service/web-published")
    notes.migrate()
    assert add_note(notes.target(), "third") == ["first", "second", "third"]
    for slot in (1, 2):
        assert notes.kubectl("exec", f"db-{slot}", "--", "cat", "/shard/f", "/anonymous/f") == f"s{slot}\na{slot}\n"


def test_preflight_errors_change_nothing(notes: Move, tmp_path: Path) -> None:
    tasks = [task["id"] for task in notes.project.cluster.tasks()]
    (unreachable := tmp_path / "kubeconfig").write_text(notes.kubernetes.kubeconfig.read_text().replace(":6443", ":1"))

    assert "copy volume notes_data" in notes.migrate("--dry-run")
    assert "cannot reach Kubernetes at https://" in notes.migrate(f"--kubeconfig={unreachable}", status=1)
    assert "no storage class 'fast': pass --storage-class with one of: local" in notes.migrate(
        "--storage-class=fast", status=1
    )
    assert "kubectl create namespace absent" in notes.migrate("--namespace=absent", status=1)
    assert "cannot reach the registry" in notes.migrate(f"--registry={notes.kubernetes.address}:1", status=1)
    notes.kubectl("label", "namespace", notes.namespace, "pod-security.kubernetes.io/enforce=restricted")
    assert "violates PodSecurity" in notes.migrate(status=1)
    assert notes.kubectl("get", "all,pvc,configmaps", "--output=name").split() == ["configmap/kube-root-ca.crt"]
    notes.kubectl("create", "service", "clusterip", "web", "--tcp=80")
    assert "service/web exists and is not from this migration" in notes.migrate(status=1)

    assert [task["id"] for task in notes.project.cluster.tasks()] == tasks
    assert add_note(notes.source, "second") == ["first", "second"]


def test_a_copy_that_fills_the_disk_leaves_the_source_running(notes: Move) -> None:
    (notes.volume_path() / "large").write_bytes(os.urandom(20 << 20))
    name = notes.namespace
    spec = {"storageClassName": name, "capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"]}
    spec["hostPath"] = {"path": f"{SMALL_DISK}/{name}", "type": "DirectoryOrCreate"}
    for document in (
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner"},
        {"apiVersion": "v1", "kind": "PersistentVolume", "spec": spec},
    ):
        notes.kubectl("create", "--filename=-", input_=json.dumps(document | {"metadata": {"name": name}}))

    output = notes.migrate(f"--storage-class={name}", status=1)

    # The volume's size is measured periodically. Once it is known, the copy does not even begin.
    has_filled_disk = "cannot copy volume notes_data" in output and re.search("No space left|Wrote only", output)
    assert has_filled_disk if LOCKED in output else "expand or delete the claim" in output
    assert add_note(notes.source, "second") == ["first", "second"]
    assert notes.kubectl("get", "pods,statefulsets", "--output=name") == ""
    eventually("no snapshot is left", lambda: not notes.agent.get("/v1/volumes/notes_data")["snapshots"])


def test_a_stack_that_crashes_in_kubernetes_is_explained_and_rolled_back(notes: Move) -> None:
    compose = json.loads((file := notes.project.directory / "compose.yaml").read_text())
    script = '[ -z "$$KUBERNETES_PORT" ] || { echo wrong place; exit 3; }; exec web'
    compose["services"]["web"]["command"] = ["sh", "-c", script]
    file.write_text(json.dumps(compose))
    notes.project.deploy()

    output = notes.migrate(status=1)

    assert "keeps failing in Kubernetes: statefulset/web" in output
    assert "container web exited with status 3" in output and "log: wrong place" in output
    assert add_note(notes.source, "second") == ["first", "second"]
    assert notes.kubectl("get", "pods,statefulsets", "--output=name") == ""
    assert "nodePort" not in notes.kubectl("get", "services", "--output=json")


def test_a_failed_init_service_ends_the_wait_and_starts_no_dependent(notes: Move) -> None:
    assert isinstance(notes.project, NotesProject)
    notes.project.add_migration('[ -z "$$KUBERNETES_PORT" ] || { echo wrong place; exit 3; }')
    notes.project.deploy()

    output = notes.migrate(status=1)

    assert "failed in Kubernetes: job/migrate-" in output and "log: wrong place" in output
    assert not re.search("waiting for .*(statefulset|deployment)/web", output)
    assert add_note(notes.source, "second") == ["first", "second"]


def test_pods_that_cannot_run_are_found_before_the_downtime(notes: Move) -> None:
    compose = json.loads((file := notes.project.directory / "compose.yaml").read_text())
    placement = {"constraints": [f"node.hostname=={notes.agent.name}"]}
    compose["services"]["worker"] = {"build": ".", "stop_grace_period": "1s", "deploy": {"placement": placement}}
    file.write_text(json.dumps(compose))
    notes.project.deploy()
    tasks = [task["id"] for task in notes.project.cluster.tasks()]

    output = notes.migrate(status=1)

    assert "keeps failing in Kubernetes: pod/worker-trial-" in output and "node affinity" in output
    assert LOCKED not in output
    assert [task["id"] for task in notes.project.cluster.tasks()] == tasks
    assert notes.kubectl("get", "pods", "--output=name") == ""


def test_an_interrupted_migration_resumes_and_overwrites_no_write_of_either_side(notes: Move) -> None:
    odd_files = """
        cd "$1"; mkdir -m 2750 shared; echo x >'shared/a b'; chown -R 70:71 . ; chmod 4710 'shared/a b'
        ln 'shared/a b' hard; ln -s /absent link; mkfifo pipe; truncate -s 8M sparse; echo end >>sparse
    """
    run("sh", "-ec", odd_files, "fill", str(notes.volume_path()))
    os.setxattr(notes.volume_path() / "sparse", "user.colour", b"red")

    notes.migrate(at="waiting for statefulset", do=lambda group: os.killpg(group, signal.SIGINT), status=130)
    assert add_note(notes.source, "second") == ["first", "second"]

    notes.migrate(at="copied all", do=lambda group: os.killpg(group, signal.SIGKILL), status=-9)
    notes.project.deploy("--detach")
    assert notes.agent.get("/v1/volumes/notes_data")["state"] == "locked"
    assert "a migration to another cluster or namespace" in notes.migrate("--namespace=default", status=1)

    assert "notes_data: already copied" in notes.overtake(at="waiting for statefulset")

    assert notes.project.cluster.tasks() == [], "the superseded command did not unlock the source"
    assert "kubernetes unlock notes" in notes.agent.cli("diagnose", "notes", check=False).stdout
    (copied,) = notes.claim_path().glob("*/notes")
    assert describe_files(copied.parent) == describe_files(notes.volume_path())
    assert [path.read_text() for path in notes.claim_path().glob(".swarmlet-migration/before-*/notes")] == ["first\n"]
    assert add_note(notes.target(), "third") == ["first", "second", "third"]
    assert "already migrated" in notes.migrate()
    notes.agent.cli("kubernetes", "unlock", "notes", "--yes")
    assert add_note(notes.source, "other") == ["first", "second", "other"]
    assert "both sides may have new data" in notes.migrate(status=1)
    assert add_note(notes.target(), "fourth") == ["first", "second", "third", "fourth"]
