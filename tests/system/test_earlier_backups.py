"""Each earlier version backs a site up to S3 with its own code, and one command brings it back on a new server."""

import json
import shutil
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from lab import backup_servers, distribution, earlier, image
from lab.cluster import Agent, cluster, eventually
from lab.servers import ServerLab, prepare_root, server_lab
from tests.system.databases import WITHIN_S
from tests.system.test_first_machine import run
from tests.system.test_volume_recovery import gateway_of

pytestmark = pytest.mark.full

HOST = "shop.example.org"
DOCKERFILE = """\
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
"""
WEB = {
    "build": ".",
    "command": ["httpd", "-f", "-p", "80", "-h", "/data"],
    "secrets": ["pin"],
    "stop_grace_period": "0s",
    "x-swarmlet": {"ingress": HOST},
}


def deploy(agent: Agent, directory: Path, *volumes: str) -> None:
    """Build and deploy the site with these volumes."""
    web = {**WEB, "volumes": [f"{name}:/{name}" for name in volumes]}
    document = {
        "services": {"web": web},
        "secrets": {"pin": {"file": "pin"}},
        "volumes": {name: {} for name in volumes},
    }
    (directory / "compose.yaml").write_text(json.dumps(document))
    options = ["--yes"]
    if "spare" not in volumes and agent.release.name != earlier.COMMITS[0]:
        options.append("--accept-risk=detaches-data:shop_spare")
    agent.cli("deploy", "shop", "-f", str(directory / "compose.yaml"), *options, timeout_s=3 * WITHIN_S)


def back_up(agent: Agent, *volumes: str) -> None:
    """Back up the site, and wait until the repository has the cluster's state too."""
    if agent.release.name == earlier.COMMITS[0]:
        for volume in volumes:
            agent.cli("volume", "backup", "run", f"shop_{volume}", timeout_s=3 * WITHIN_S)
    else:
        agent.cli("backup", "shop", timeout_s=3 * WITHIN_S)

    def is_saved() -> bool:
        view = agent.get("/v1/volume-backups/shop_data")
        return bool(view["backups"]) and view["cluster_state"] == "saved"

    eventually("the state is saved", is_saved, 3 * WITHIN_S, 0.5)


def make_backed_up_site(commit: str, directory: Path) -> str:
    """Let an earlier version deploy the site and back it up to `directory`, and return the repository's password."""
    project = directory / "shop"
    project.mkdir()
    shutil.copy(image.BUSYBOX, project / "busybox")
    (project / "Dockerfile").write_text(DOCKERFILE)
    (project / "pin").write_text("hush")

    with cluster(1, "podman") as old, backup_servers.s3_server(directory, gateway_of(old)) as url:
        (agent,) = old.agents
        agent.release = earlier.check_out(commit)
        agent.before_start = lambda _extra: None
        agent.own_settings["bootstrap"] = "true"
        agent.has_automatic_backups = True  # version 1 lacks the setting that turns them off
        old.start()
        repository = ("volume", "backup", "repository") if commit == earlier.COMMITS[0] else ("backup", "repository")
        agent.cli(*repository, "set", "default", url)

        deploy(agent, project, "data", "spare")
        agent.cli("exec", "shop.web", "--", "sh", "-c", "echo monday >/data/index.html; echo kept >/spare/note")
        back_up(agent, "data", "spare")
        deploy(agent, project, "data")
        agent.cli("exec", "shop.web", "--", "sh", "-c", "echo tuesday >/data/index.html")
        back_up(agent, "data")
        return agent.cli(*repository, "password", "default").stdout


def list_sets(lab: ServerLab) -> list[str]:
    """Return the ids of the site's backups, oldest first."""
    view = json.loads(run(lab, "backup", "ls", "shop", "--output=json"))
    return [backup_set["id"] for backup_set in view["sets"]]


@pytest.mark.parametrize("commit", earlier.COMMITS)
def test_one_command_brings_the_site_back_on_a_new_server(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := backup_servers.why_no_s3():
        pytest.skip(reason)
    try:
        prepare_root("bookworm", preinstalled=True)
    except distribution.CantBeHad as error:
        pytest.skip(str(error))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
    password_file = tmp_path / "password"
    password_file.write_text(make_backed_up_site(commit, tmp_path))

    with server_lab() as lab:
        server = lab.create("new1", preinstalled=True)
        gateway = server.address.rpartition(".")[0] + ".254"
        with backup_servers.s3_server(tmp_path, gateway) as url:
            report = run(lab, "machine", "restore", url, f"root@{server.address}", f"--password-file={password_file}")

            with urlopen(Request(f"http://{server.address}/", headers={"Host": HOST}), timeout=10) as response:
                assert response.read() == b"tuesday\n"
            assert "shop: serves" in report
            assert run(lab, "exec", "shop.web", "cat", "/run/secrets/pin") == "hush"
            assert server.run("find /var/lib/swarmlet-volumes -name note | xargs cat") == "kept"

            # The earlier version's backups stay usable beside new ones.
            run(lab, "backup", "repository", "take-over", "default", "--yes")
            earlier_sets = list_sets(lab)
            run(lab, "backup", "test", "shop")
            run(lab, "backup", "shop")
            assert len(set(list_sets(lab)) - set(earlier_sets)) == 1

            snapshots = tmp_path / "s3" / backup_servers.BUCKET / "volumes/shop/shop_data/snapshots"
            former_count = len(list(snapshots.iterdir()))
            run(lab, "backup", "rm", "shop", earlier_sets[-1], "--yes", "--force")
            eventually("it is pruned", lambda: len(list(snapshots.iterdir())) < former_count, WITHIN_S, 0.5)
