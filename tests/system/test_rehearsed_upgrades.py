"""Real upgrades of real applications are rehearsed, deployed and rolled back. The events must confirm the report."""

import json
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest

from lab import conda_tools
from lab.cluster import Cluster, cluster, eventually
from tests.system.databases import WITHIN_S, image_store, output
from tests.system.upgrades import Application, Gitea, Miniflux, Ntfy
from tests.system.visitors import browse, fetch_status

pytestmark = [pytest.mark.full, pytest.mark.timeout(1500)]
WRITE_COUNT = 10
VISIT_PAUSE_S = 0.2
PAGES = {
    "gitea": ("/explore/repos", "/ada", "/ada/notes", "/ada/notes/raw/branch/main/README.md", "/user/login"),
    "miniflux": ("/robots.txt", "/manifest.json"),
    "ntfy": ("/v1/stats", "/config.js"),
}


@pytest.fixture
def host() -> Iterator[Cluster]:
    for program in ("gitea", "gitea1.25.4", "ntfy2.17", "ntfy2.21"):
        if reason := conda_tools.why_unavailable(program):
            pytest.skip(reason)
    with cluster(1, "podman", image_store()) as lab:
        lab.policy_level = None
        lab.use_default_observation()
        lab.start(timeout_s=60)
        yield lab


def install(application: Application) -> None:
    application.install()
    for _ in range(WRITE_COUNT):
        application.write()
    check_works(application, application.old_version)


def check_works(application: Application, version: str) -> None:
    """Check that a release serves its pages, accepts a write, and has all earlier writes."""
    eventually(f"only {version} runs", lambda: application.list_running_versions() == [version], WITHIN_S, 0.5)
    browse(application.cluster, application.stack, PAGES[application.stack])
    application.write()
    assert application.read() == application.acknowledged


def rehearse(application: Application) -> Any:
    """Return the rehearsed deployment, after checking that production still works."""
    rehearsed = application.deploy(application.new_version, "--rehearse", "-o", "json", check=False)
    check_works(application, application.old_version)
    return json.loads(rehearsed.stdout)


def upgrade(application: Application, deployment: Any) -> Counter[int]:
    """Deploy with the rehearsed risks accepted, and count the statuses of the home page in the meantime."""
    approvals = [f"--accept-risk={risk['id']}" for risk in deployment["risks"]]
    statuses: Counter[int] = Counter()
    with ThreadPoolExecutor(1) as pool:
        deploying = pool.submit(application.deploy, application.new_version, "--rehearse", "--apply", *approvals)
        while wait([deploying], VISIT_PAUSE_S).not_done:
            statuses[fetch_status(application.cluster, application.stack, "/")] += 1
        deploying.result()
    check_works(application, application.new_version)
    return statuses


def get_verdict(deployment: Any) -> tuple[str, str]:
    return deployment["rehearsal"]["outcome"], deployment["rehearsal"]["rollback"]


def list_losses(deployment: Any) -> list[str]:
    findings = deployment["rehearsal"]["findings"]
    return [finding["subject"] for finding in findings if finding["kind"] == "loses-data"]


def list_columns(miniflux: Miniflux) -> set[str]:
    query = "SELECT table_name || '.' || column_name FROM information_schema.columns WHERE table_schema = 'public'"
    return set(miniflux.cli("exec", "miniflux.db", "psql", "-U", "miniflux", "-Atc", query).stdout.split())


def test_gitea_patch_release_passes_and_can_be_rolled_back(host: Cluster) -> None:
    gitea = Gitea(host, "gitea", "gitea-ingress.yaml")
    gitea.old_version, gitea.new_version = "1.25.4", "1.25.5"
    install(gitea)

    deployment = rehearse(gitea)
    statuses = upgrade(gitea, deployment)
    gitea.cli("rollback", "gitea")

    check_works(gitea, gitea.old_version)
    assert statuses[200] and not statuses[500]
    # The rehearsal tried no write, so it cannot know that the rollback is safe.
    assert get_verdict(deployment) == ("passed", "not tested")
    assert list_losses(deployment) == []


def test_ntfy_keeps_its_data_but_its_old_release_refuses_the_new_schema(host: Cluster) -> None:
    ntfy = Ntfy(host, "ntfy", "ntfy-ingress.yaml")
    install(ntfy)

    deployment = rehearse(ntfy)
    statuses = upgrade(ntfy, deployment)
    rolled_back = ntfy.cli("rollback", "ntfy", check=False)

    assert rolled_back.returncode == 1
    assert "unexpected schema version" in output(rolled_back)
    assert statuses[200] and not statuses[500]
    assert get_verdict(deployment) == ("needs approval", "unsafe")
    assert list_losses(deployment) == []


def test_miniflux_drops_a_table_that_its_old_release_needs_so_the_two_never_overlap(host: Cluster) -> None:
    miniflux = Miniflux(host, "miniflux", "miniflux-ingress.yaml")
    install(miniflux)
    old_columns = list_columns(miniflux)

    deployment = rehearse(miniflux)
    statuses = upgrade(miniflux, deployment)
    dropped_columns = old_columns - list_columns(miniflux)
    miniflux.cli("rollback", "miniflux")

    assert "sessions.data" in dropped_columns
    eventually("the old release fails", lambda: fetch_status(host, "miniflux", "/") == 500, WITHIN_S, 0.5)
    assert get_verdict(deployment) == ("needs approval", "unsafe")
    assert statuses[200] and not statuses[500]
    losses = list_losses(deployment)
    assert any("sessions" in subject for subject in losses)
    affected_tables = {column.partition(".")[0] for column in dropped_columns}
    for subject in losses:
        assert any(table in subject for table in affected_tables), f"{subject} was not lost"
