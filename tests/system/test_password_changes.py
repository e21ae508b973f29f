"""A deploy that changes a database's password fails, with a web server in place of the database."""

import json

import pytest

from lab.cluster import Cluster
from lab.projects import Project
from tests.system.databases import IDLE

pytestmark = [pytest.mark.full, pytest.mark.shared_cluster]

SERVER = "test -e /data/password || echo $$POSTGRES_PASSWORD >/data/password; exec httpd -f -p 5432 -h /data"
LOG_IN = """\
until known=$$(wget -qO- db:5432/password); do sleep 0.5; done
test $$known = $$PASSWORD || { echo 'FATAL: password authentication failed for user "shop"'; exit 1; }
"""
ACCEPTED = ("--accept-risk", "changes-password:db")


def write_project(project: Project, password: str, migration: str = "true") -> None:
    client = {**IDLE, "environment": {"PASSWORD": password}}
    server = {**IDLE, "environment": {"POSTGRES_PASSWORD": password}, "volumes": ["data:/data"]}
    services = {
        "db": server | {"command": ["sh", "-c", SERVER]},
        "migrate": client | {"command": ["sh", "-c", LOG_IN + migration], "restart": "no", "depends_on": ["db"]},
        "app": client | {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
    }
    (project.directory / "compose.yaml").write_text(json.dumps({"services": services, "volumes": {"data": {}}}))


def test_rollback_leaves_the_password_that_the_database_has(three_hosts: Cluster) -> None:
    project = Project(three_hosts, "logins")
    agent = three_hosts.alive()[0]

    def read_password() -> str:
        return agent.cli("exec", "logins.app", "sh", "-c", "echo $PASSWORD").stdout.strip()

    write_project(project, "first-word")
    project.deploy()

    write_project(project, "second-word", "true again")
    output = project.deploy(*ACCEPTED, check=False).stderr
    assert "db has refused the new password" in output and "swarmlet restore" not in output, output
    assert "diagnosis: logins.migrate" in output and "password authentication failed" in output, output
    assert read_password() == "first-word"

    agent.cli("exec", "logins.db", "sh", "-c", "echo second-word >/data/password")
    write_project(project, "second-word", "false")
    output = project.deploy(*ACCEPTED, check=False).stderr
    assert "was rolled back" in output and "keep the new password" in output, output
    assert read_password() == "second-word"

    write_project(project, "second-word", "true at last")
    project.deploy()
