"""Twenty ordinary changes to Miniflux and its PostgreSQL are deployed with no risk and no warning, and lose nothing."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import cluster
from lab.published_programs import publish
from lab.upstream import Upstream
from lab.workspace import run
from tests.system.databases import image_store, output
from tests.system.test_templates import Miniflux, format_login

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]

PASSWORDS = "DB_PASSWORD=k7Qz9vLm2x\nADMIN_PASSWORD=sesame-789\n"
READY_AT_ONCE = {"start_period": "5m", "start_interval": "1s"}


class Feeds(Miniflux):
    """The project's directory, in which a person edits the files and runs `swarmlet deploy`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.web: dict[str, Any] = {
            "image": "miniflux/miniflux:${TAG:-1}",
            "environment": {
                "DATABASE_URL": "postgres://feeds:${DB_PASSWORD}@db/feeds?sslmode=disable",
                "ADMIN_USERNAME": "ada",
                "ADMIN_PASSWORD": "${ADMIN_PASSWORD}",
                "CREATE_ADMIN": "1",
                "RUN_MIGRATIONS": "1",
                "LOG_LEVEL": "${LOG_LEVEL:-info}",
            },
            "depends_on": {"db": {"condition": "service_healthy"}},
            "healthcheck": {"test": ["CMD", "miniflux", "-healthcheck", "http://localhost:8080/healthcheck"]}
            | READY_AT_ONCE,
            "volumes": ["./theme:/theme:ro"],
            "x-swarmlet": {"ingress": [{"host": "miniflux.test", "port": 8080}]},
        }
        self.db: dict[str, Any] = {
            "image": "postgres:17",
            "environment": {"POSTGRES_USER": "feeds", "POSTGRES_PASSWORD": "${DB_PASSWORD}", "POSTGRES_DB": "feeds"},
            "volumes": ["db:/var/lib/postgresql/data"],
            "healthcheck": {"test": "pg_isready -h localhost -U feeds"} | READY_AT_ONCE,
        }
        self.services = {"miniflux": self.web, "db": self.db}
        self.volumes: dict[str, Any] = {"db": {}}
        self.variables: dict[str, str] = {}
        self.comment = ""

    def release(self, tag: str) -> None:
        publish(self.upstream, f"miniflux/miniflux:{tag}", f"# {tag}\n{self.script}", self.read_release(1), starts=True)
        self.variables["TAG"] = tag

    def deploy(self) -> str:
        compose = {"services": self.services, "volumes": self.volumes}
        Path("compose.yaml").write_text(f"{self.comment}\n{json.dumps(compose, indent=2)}\n")
        Path(".env").write_text(PASSWORDS + "".join(f"{name}={value}\n" for name, value in self.variables.items()))
        run("git", "add", "--all")
        run("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "--allow-empty", "-m", "Edit")
        return output(self.cli("deploy"))

    def _call(self, method: str, body: object = None) -> str:
        return self.request(method, "/v1/categories", body, format_login("ada", "sesame-789"))


def add_backup_job(feeds: Feeds) -> None:
    feeds.volumes["exports"] = {}
    feeds.services["export"] = {
        "image": feeds.web["image"],
        "entrypoint": ["sh", "-c", "date >/exports/last"],
        "volumes": ["exports:/exports"],
        "x-swarmlet": {"job": {"schedule": "@daily"}},
    }


CHANGES: dict[str, Callable[[Feeds], object]] = {
    "nothing": lambda feeds: None,
    "a comment": lambda feeds: setattr(feeds, "comment", "# Our feed reader"),
    "a new release": lambda feeds: feeds.release("2"),
    "a new variable": lambda feeds: feeds.web["environment"].update(POLLING_FREQUENCY="30"),
    "a changed variable": lambda feeds: feeds.web["environment"].update(POLLING_FREQUENCY="45"),
    "a removed variable": lambda feeds: feeds.web["environment"].pop("POLLING_FREQUENCY"),
    "a value in place of a default": lambda feeds: feeds.variables.update(LOG_LEVEL="debug"),
    "a changed value in .env": lambda feeds: feeds.variables.update(LOG_LEVEL="warning"),
    "more replicas": lambda feeds: feeds.web.update(deploy={"replicas": 2}),
    "a memory limit": lambda feeds: feeds.web.update(mem_limit="256m"),
    "an edited file": lambda feeds: Path("theme/site.css").write_text("body { color: navy }"),
    "a new file": lambda feeds: Path("theme/print.css").write_text("nav { display: none }"),
    "a deleted file": lambda feeds: Path("theme/print.css").unlink(),
    "a second host": lambda feeds: feeds.web["x-swarmlet"]["ingress"].append({"host": "feeds.test", "port": 8080}),
    "a setting of the database": lambda feeds: feeds.db.update(command=["postgres", "-c", "max_connections=50"]),
    "a scheduled job with a new volume": add_backup_job,
    "another schedule": lambda feeds: feeds.services["export"]["x-swarmlet"]["job"].update(schedule="@weekly"),
    "a label": lambda feeds: feeds.web.update(labels={"team": "news"}),
    "fewer replicas": lambda feeds: feeds.web.update(deploy={"replicas": 1}),
    "another new release": lambda feeds: feeds.release("3"),
}


def test_twenty_everyday_deploys_raise_no_risk_and_no_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project = tmp_path / "miniflux"
    (project / "theme").mkdir(parents=True)
    (project / "theme/site.css").write_text("body { color: black }")
    (project / ".gitignore").write_text(".env\n")
    monkeypatch.chdir(project)
    run("git", "init")
    with cluster(3, "podman", image_store()) as lab:
        lab.policy_level = None
        feeds = Feeds(lab, Upstream(lab))
        lab.use_default_backups()
        lab.start(timeout_s=60)
        feeds.release("1")
        feeds.deploy()
        feeds.wait_until_it_has()

        written = []
        for name, change in CHANGES.items():
            feeds.write(name)
            written.append(name)
            change(feeds)

            printed = feeds.deploy()

            newest = max(lab.agents[0].get("/v1/stacks/miniflux/deployments")["items"], key=lambda item: item["number"])
            assert (newest["risks"], newest["warnings"]) == ([], []), name
            assert "warning" not in printed and "risk" not in printed, name
            feeds.wait_until_it_has(*written)
        assert len(written) == 20
