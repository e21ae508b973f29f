"""The guestbook with PostgreSQL and real rows: rehearsals of migrations, and rollbacks of code and data together."""

import json
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from lab.cluster import eventually, fetch_body
from lab.distribution import CantBeHad
from lab.projects import DEPLOY_TIMEOUT_S, GUESTBOOK_PORT, RESPONSE_TIMEOUT_S, GuestbookProject
from lab.upstream import Upstream, stand_ins
from lab.volumes import volume_cluster
from tests.system.databases import WITHIN_S, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]
PSQL = ("psql", "--username=postgres", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1", "--command")
CREATE = "CREATE TABLE IF NOT EXISTS guests (id serial, name text)"
RATE = 5


class Guestbook(GuestbookProject):
    """The example with its volume on btrfs, and an init service that runs one SQL statement."""

    def write(self, migration: str, column: str = "name", *, btrfs: bool = True) -> None:
        file, source = self.directory / "compose.yaml", self.directory / "app/app.py"
        compose = yaml.safe_load(file.read_text())
        compose["services"]["migrate"] = {
            "image": compose["services"]["db"]["image"],
            "entrypoint": ["sh", "-c", 'PGPASSWORD=$$(cat /run/secrets/db_password) PGHOST=db exec "$$@"', "-"],
            "command": [*PSQL, migration],
            "secrets": ["db_password"],
            "restart": "no",
            "depends_on": {"db": {"condition": "service_healthy"}},
        }
        compose["services"]["app"]["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
        compose["volumes"]["data"] = {"x-swarmlet": {"btrfs": btrfs}}
        file.write_text(yaml.safe_dump(compose))
        text = source.read_text().replace("SELECT title", "SELECT name").replace("guests (title)", "guests (name)")
        source.write_text(
            text.replace("SELECT name", f"SELECT {column}").replace("guests (name)", f"guests ({column})")
        )

    def cli(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        agent = self.cluster.alive()[0]
        return agent.cli(*argv, check=check, timeout_s=DEPLOY_TIMEOUT_S, environment=self.environment)

    def rehearse(self, *options: str) -> subprocess.CompletedProcess[str]:
        file = str(self.directory / "compose.yaml")
        return self.cli("deploy", self.stack, "--file", file, "--rehearse", *options, check=False)

    def visit(self, **form: str) -> list[str]:
        def fetch() -> str:
            return fetch_body(
                self.cluster.addresses[0], GUESTBOOK_PORT, timeout_s=RESPONSE_TIMEOUT_S, form=form or None
            )

        return str(eventually("the guestbook responds", fetch, WITHIN_S, 0.2)).splitlines()[:-1]

    def history(self) -> list[dict[str, Any]]:
        return list(json.loads(self.cli("history", self.stack, "-o", "json").stdout))

    def wait_until_nothing_is_left(self) -> None:
        def is_clean() -> bool:
            agent = self.cluster.alive()[0]
            volumes = agent.get("/v1/volumes")["items"]
            snapshots = [snapshot["name"] for volume in volumes for snapshot in volume["snapshots"]]
            is_own = all(volume["stack"] == self.stack for volume in volumes)
            return is_own and not agent.get("/v1/clones")["items"] and not any("clone" in name for name in snapshots)

        eventually("the clone, its volumes and its snapshot are gone", is_clean, WITHIN_S, 0.5)


@pytest.fixture(scope="module")
def guestbook() -> Iterator[Guestbook]:
    try:
        base_images = stand_ins()
    except CantBeHad as reason:
        pytest.skip(str(reason))
    with volume_cluster(None) as lab:
        Upstream(lab, base_images)
        lab.start(timeout_s=60)
        project = Guestbook(lab)
        project.write(CREATE)
        project.deploy()
        for name in ("Ada", "Grace", "Ada"):
            project.visit(name=name)
        yield project


def test_rehearsal_catches_a_migration_that_fails_only_on_the_real_data(guestbook: Guestbook) -> None:
    guestbook.write(f"{CREATE}; CREATE UNIQUE INDEX ON guests (name)")
    tasks = {task["id"] for task in guestbook.cluster.tasks()}

    with guestbook.cluster.under_load(RATE) as load:
        rehearsed = guestbook.rehearse("--apply")

    assert rehearsed.returncode == 1
    assert "FAILED" in rehearsed.stdout and "could not create unique index" in rehearsed.stdout
    assert load["failed"] == 0, load["failures"]
    history = [(entry["number"], entry["status"], bool(entry["activated_at"])) for entry in guestbook.history()]
    assert history == [(2, "failed", False), (1, "healthy", True)]
    guestbook.wait_until_nothing_is_left()
    assert tasks <= {task["id"] for task in guestbook.cluster.tasks()}


def test_dropped_column_is_unsafe_to_roll_back_and_comes_back_with_the_data(guestbook: Guestbook) -> None:
    guestbook.write("ALTER TABLE guests ADD title text DEFAULT 'guest', DROP name", column="title")

    rehearsed = guestbook.rehearse(
        "--apply", "--accept-risk=unsafe-rollback:guestbook", "--accept-risk=loses-data:guestbook"
    )

    assert rehearsed.returncode == 0 and "cannot-be-undone" not in rehearsed.stderr, output(rehearsed)
    assert "dropped: 3 values" in rehearsed.stdout
    assert "Rollback: unsafe" in rehearsed.stdout and "migrate took" in rehearsed.stdout
    assert guestbook.visit(name="Late") == ["guest", "guest", "guest", "Late"]
    assert guestbook.history()[0]["snapshots"] == ["guestbook_data"]

    restore = ("restore", "guestbook", "--before", str(guestbook.history()[0]["number"]))
    refused = guestbook.cli(*restore, check=False)
    assert refused.returncode == 1 and "Everything written since" in output(refused)
    guestbook.cli(*restore, "--yes")

    assert guestbook.visit() == ["Ada", "Grace", "Ada"]
    newest = guestbook.history()[0]
    assert (newest["rollback_to"], newest["status"], newest["images"]) == (
        1,
        "healthy",
        guestbook.history()[-1]["images"],
    )
    assert "quill" not in guestbook.cli("history", "--source", "guestbook", "--reveal").stdout
    assert "DROP name" in guestbook.cli("history", "guestbook", "3", "--diff", "--from", "1").stdout


def test_rows_are_recovered_after_drop_table(guestbook: Guestbook) -> None:
    rows, written_at = guestbook.visit(name="Edsger"), time.time()

    def has_point() -> bool:
        points = guestbook.cluster.alive()[0].get("/v1/volumes/guestbook_data")["points_in_time"]
        return any(written_at + 2 < point < time.time() - 1 for point in points)

    eventually("a point in time has the row", has_point, WITHIN_S, 0.5)
    before = time.strftime("%Y-%m-%dT%H:%M:%S")
    guestbook.cli("exec", "guestbook.db", *PSQL, "DROP TABLE guests")

    guestbook.cli("restore", "guestbook", "--at", before, "--as", "earlier")
    assert guestbook.cli("exec", "earlier.db", *PSQL, "SELECT name FROM guests ORDER BY id").stdout.split() == rows
    guestbook.cli("rm", "earlier", "--yes", "--force")
    guestbook.cli("restore", "guestbook", "--at", before, "--yes")

    assert guestbook.visit() == rows
    guestbook.wait_until_nothing_is_left()


def test_plain_volume_is_saved_before_a_migration_also_in_the_deploy_that_converts_it(guestbook: Guestbook) -> None:
    guestbook.cli("rm", "guestbook", "--volumes", "--yes", "--force")
    guestbook.write(CREATE, btrfs=False)
    guestbook.deploy()
    guestbook.visit(name="Ada")

    for btrfs in (False, True):
        guestbook.write(f"DELETE FROM guests -- {btrfs}", btrfs=btrfs)
        deployed = guestbook.cli("deploy", "guestbook", "--file", str(guestbook.directory / "compose.yaml"))
        assert "cannot-be-undone" not in output(deployed) and ("is copied to btrfs" in output(deployed)) == btrfs
        assert guestbook.visit() == []

        guestbook.cli("restore", "guestbook", "--before", str(guestbook.history()[0]["number"]), "--yes")

        assert guestbook.visit() == ["Ada"]


def test_deploy_that_only_converts_a_volume_waits_for_the_restart(guestbook: Guestbook) -> None:
    guestbook.cli("rm", "guestbook", "--volumes", "--yes", "--force")
    guestbook.write(CREATE, btrfs=False)
    guestbook.deploy()
    guestbook.write(CREATE)

    guestbook.cli("deploy", "guestbook", "--file", str(guestbook.directory / "compose.yaml"))

    agent = guestbook.cluster.alive()[0]
    assert agent.get("/v1/volumes/guestbook_data")["volume_class"] == "btrfs"
    assert agent.get("/v1/services/guestbook.db")["ready"] == 1
