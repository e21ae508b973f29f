"""From a source directory to three hosts with one command, and from an edit to an update without a failed request."""

from pathlib import Path

import pytest

from lab.cluster import Cluster, cluster, fetch_body
from lab.distribution import CantBeHad
from lab.projects import GUESTBOOK_PORT, NOTES_PORT, RESPONSE_TIMEOUT_S, GuestbookProject, NotesProject
from lab.upstream import Upstream, stand_ins

pytestmark = pytest.mark.full

RATE = 5
"""Requests per second. Each opens a database connection, which is costly, and all hosts share the CPUs."""


@pytest.mark.cluster
def test_an_edit_is_built_and_rolled_out_and_a_rollback_restores_the_old_image(three_hosts: Cluster) -> None:
    project = NotesProject(three_hosts)
    project.deploy()
    project.wait_until_served(NOTES_PORT, "v1")
    assert len({task["node"] for task in three_hosts.tasks("notes.web")}) == 3

    project.edit("v2")
    project.deploy(agent=three_hosts.agents[1])
    project.wait_until_served(NOTES_PORT, "v2")

    three_hosts.agents[2].cli("rollback", "notes.web")
    project.wait_until_served(NOTES_PORT, "v1")


@pytest.fixture
def base_images() -> Path:
    try:
        return stand_ins()
    except CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.mark.alone
def test_the_guestbook_example_is_deployed_and_updated_without_a_failed_request(base_images: Path) -> None:
    with cluster(3, "podman") as lab:
        lab.policy_level = None
        upstream = Upstream(lab, base_images)
        lab.start(timeout_s=60)
        project = GuestbookProject(lab)

        project.deploy()

        project.wait_until_served(GUESTBOOK_PORT, "visiting")
        assert len({task["node"] for task in lab.tasks("guestbook.app")}) == 3
        assert fetch_body(lab.addresses[0], timeout_s=RESPONSE_TIMEOUT_S, form={"name": "Ada"}).startswith("Ada\n")
        unchanged = {task["id"] for service in ("db", "proxy") for task in lab.tasks(f"guestbook.{service}")}

        project.edit("signing")
        upstream.stop()
        with lab.under_load(RATE) as load:
            project.deploy(agent=lab.agents[1])
            project.wait_until_served(GUESTBOOK_PORT, "signing")

        assert load["failed"] == 0, load["failures"]
        assert load["words"].keys() == {"visiting", "signing"}, "the load spanned the update"
        assert fetch_body(lab.addresses[2], timeout_s=RESPONSE_TIMEOUT_S) == "Ada\nThanks for signing\n"
        assert unchanged < {task["id"] for task in lab.tasks()}
        assert lab.stalls() == []
