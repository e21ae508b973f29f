"""Run the commands of docs/tutorial.md on fresh Debian servers. Each test is one of its steps, in order.

The servers are 50 ms apart, and one is behind NAT. The lab stands in for Docker Hub, the vulnerability database, the
Git server, the cloud and S3, and does what the page asks in prose. The output that the page shows is checked too.
"""

import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from lab import backup_servers, conda_tools, scanners
from lab.cloud import CREDENTIAL, ServerCloud
from lab.cluster import ROOT, eventually
from lab.distribution import CantBeHad
from lab.forges import Gitea
from lab.internet import CLOUD, PUBLIC, Internet, Link
from lab.release import under_another_version
from lab.servers import ServerLab, server_lab
from swarmlet.api.common_endpoints import LIST_NODES, LIST_TASKS, TasksQuery
from swarmlet.client import ApiClient
from swarmlet.features.git.endpoints import LIST_FOLLOWS
from swarmlet.features.machines.endpoints import LIST_NODE_POOLS
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.volumes.endpoints import GET_VOLUME, LIST_VOLUMES
from tests.system.page_reader import BLOCK, WITHIN_S, PageReader
from tests.system.test_cluster_upgrade import SETTINGS

PAGE = ROOT / "docs/tutorial.md"
SITES = [PUBLIC, PUBLIC, CLOUD, PUBLIC, PUBLIC, PUBLIC, CLOUD]
"""The first three servers, the pool's, and the three of the restore."""
PULL_REQUESTS = "repos/ada/guestbook/pulls"
VOLUME = "guestbook_data"
GUESTS = ["Ada", "Grace", "Edsger", "Barbara", "Donald", "Leslie"]
WITH_DUPLICATE = "Ada\nGrace\nAda\nThanks for visiting\n"
FLASK = scanners.Advisory("GHSA-m2qf-hxjv-5gpq", "CVE-2023-30861", "python", "flask", "99.0", "high")
GIT_CONFIG = """
[user]
name = Ada
email = ada@example.org
[http]
extraHeader = Authorization: token {token}
"""

pytestmark = [pytest.mark.full, pytest.mark.alone]


class Reader(PageReader):
    """A user with a shell, and the services that the page expects."""

    def __init__(self, lab: ServerLab, cleanup: ExitStack) -> None:
        super().__init__(PAGE, lab, cleanup)
        gateway = lab.network.gateway
        self.cloud = cleanup.enter_context(closing(ServerCloud(lab)))
        databases = cleanup.enter_context(scanners.serve_databases(gateway))
        databases.publish(scanners.write_database(self.home / "database.tar.gz", [FLASK]))
        self.gitea = gitea = Gitea(lab.workspace, gateway)
        gitea.request("POST", "user/repos", {"name": "guestbook", "private": True, "default_branch": "main"})
        (self.home / "git-token").write_text(gitea.tokens["ada"])
        (self.home / "gitconfig").write_text(GIT_CONFIG.format(token=gitea.tokens["ada"]))
        settings = scanners.SETTINGS | {"scanning.database_url": databases.url, "volumes.pool_size": "1GiB"}
        self.set_up_with([*SETTINGS.split()[1::2], *(f"{key}={value}" for key, value in settings.items())])
        self.replacements |= {
            "https://git.example.org/you/guestbook.git": gitea.url("ada/guestbook"),
            "--token-stdin": f"--token-stdin --ca-file {gitea.ca_file}",
            "--before 5": "--before 5 --yes",
            "swarmlet approve": "swarmlet approve guestbook 8 --accept-risk loses-data:guestbook",
            "hetzner": "command",
            "{sizes: [cx23], locations: [fsn1]}": json.dumps(self.cloud.settings),
            "HCLOUD_TOKEN": CREDENTIAL,
        }
        self.environment |= {
            "GIT_CONFIG_GLOBAL": str(self.home / "gitconfig"),
            "GIT_SSL_CAINFO": str(gitea.ca_file),
            CREDENTIAL: self.cloud.token,
        }

    def sign(self, guest: str) -> str:
        """Follow the block in which a guest signs, and check that all earlier guests are still listed."""
        output = self.follow(f"name={guest}")
        assert output.endswith(render_page(guest))
        return output

    def wait_until_served(self, last_guest: str) -> None:
        page = render_page(last_guest)
        eventually("it is served", lambda: self.type("guestbook -f -m 30 || true") == page, WITHIN_S, 3)

    def wait_until_deployed(self, branch: str) -> None:
        commit = self.type(f"git rev-parse {branch}").strip()

        def has_ended(client: ApiClient) -> bool:
            ended = ("healthy", "unchanged", "held", "failed", "rolled back")
            return any(view.commit == commit and view.state in ended for view in client.call(LIST_FOLLOWS))

        self.wait_until(f"the deploy of {branch} has ended", has_ended)


def render_page(last_guest: str) -> str:
    return "\n".join([*GUESTS[: GUESTS.index(last_guest) + 1], "Thanks for visiting\n"])


def is_complete(client: ApiClient) -> bool:
    status, tasks = client.call(GET_STATUS), client.call(LIST_TASKS, query=TasksQuery(stack="guestbook"))
    serving = sum(task.ready for task in tasks if task.service != "guestbook.migrate")
    return (status.nodes_alive, serving, client.call(GET_VOLUME, VOLUME).state) == (3, 6, "ready")


@pytest.fixture(scope="module")
def reader() -> Iterator[Reader]:
    for tool in ("syft", "grype", "rclone", "gitea"):
        if reason := conda_tools.why_unavailable(tool):
            pytest.skip(reason)
    try:
        with server_lab(sites=SITES, can_lose_power=True) as lab, ExitStack() as cleanup:
            assert isinstance(lab.network, Internet)
            lab.network.shape(Link(rtt_ms=50))
            yield Reader(lab, cleanup)
    except CantBeHad as unavailable:
        pytest.skip(str(unavailable))


def test_bare_servers_become_a_cluster(reader: Reader) -> None:
    reader.boot(preinstalled=False, node1="10.77.0.1", node2="10.77.0.2", node3="10.77.0.3")

    assert reader.follow("machine init").count(" alive ") == 3

    assert reader.servers["node3"].address not in reader.servers["node3"].run("hostname --all-ip-addresses")
    for server in reader.servers.values():
        assert 'pool_size = "1GiB"' in server.run("cat /etc/swarmlet/node.toml")


def test_guestbook_is_built_and_served_over_https(reader: Reader) -> None:
    reader.follow("cp -r")
    reader.follow("compose.override.yaml")
    reader.follow("swarmlet deploy")

    reader.sign("Ada")


def test_scan_finds_a_vulnerability_in_the_built_image(reader: Reader) -> None:
    for server in reader.servers.values():
        for tool, image in scanners.IMAGES.items():
            scanners.write_scanner_root(tool, server.path("/root/tool.tar"))
            server.run(f"""podman import --change 'ENTRYPOINT ["/{tool}"]' /root/tool.tar {image}""")

    assert re.search(f"({FLASK.id}|{FLASK.cve}).*flask", reader.follow("image scan", status=1))


def test_bad_release_is_diagnosed_and_rolled_back(reader: Reader) -> None:
    assert reader.follow("SELECT nickname").endswith("500\n" * 12)

    finding = reader.follow("swarmlet diagnose")

    assert finding.startswith("guestbook.app") and 'column "nickname" does not exist' in finding
    reader.sign("Grace")


def test_rehearsal_catches_a_migration_that_fails_on_the_real_data(reader: Reader) -> None:
    assert "could not create unique index" in reader.follow("--rehearse", status=1)

    assert reader.type("guestbook") == WITH_DUPLICATE


def test_deleted_rows_come_back_with_a_restore(reader: Reader) -> None:
    assert reader.follow("DELETE FROM").endswith("\nThanks for visiting\n")
    assert reader.type("guestbook") == "Thanks for visiting\n"

    assert reader.follow("--before 5").endswith(WITH_DUPLICATE)


def test_push_is_rehearsed_and_deployed(reader: Reader) -> None:
    reader.follow("git init")
    reader.follow("git connect")
    reader.wait_until_deployed("main")

    reader.follow("git push")
    reader.wait_until_deployed("main")

    assert "GET request" in reader.follow("history")
    assert reader.follow("approve").endswith(render_page("Grace"))


def test_pull_request_gets_a_preview_with_a_copy_of_the_data(reader: Reader) -> None:
    reader.follow("git switch")
    reader.gitea.request("POST", PULL_REQUESTS, {"head": "greeting", "base": "main", "title": "Greeting"})
    reader.wait_until_deployed("greeting")

    assert reader.follow("name=Tester").endswith("\nAda\nGrace\nTester\nCome again soon\n")

    assert reader.type("guestbook") == render_page("Grace")
    reader.gitea.request("PATCH", f"{PULL_REQUESTS}/1", {"state": "closed"})
    reader.wait_until(
        "the preview's data is gone",
        lambda client: {volume.stack for volume in client.call(LIST_VOLUMES)} == {"guestbook"},
    )


def test_database_fails_over_when_its_host_is_lost(reader: Reader) -> None:
    signed_at, primary = time.monotonic(), reader.connect().call(GET_VOLUME, VOLUME).node

    def is_replicated(client: ApiClient) -> bool:
        age_s = time.monotonic() - signed_at
        return any(copy.lag_s is not None and copy.lag_s < age_s for copy in client.call(GET_VOLUME, VOLUME).copies)

    assert primary in reader.follow("volume ls")
    reader.wait_until("the replica has the last guest", is_replicated)

    reader.servers[primary].power_off()

    reader.wait_until_served("Grace")
    reader.sign("Edsger")
    reader.servers[primary].power_on()
    reader.wait_until("the host has rejoined", is_complete)


def test_pool_adds_a_node_for_a_task_that_fits_nowhere(reader: Reader) -> None:
    reader.follow("pool.yaml")

    output = reader.sign("Barbara")

    (worker,) = reader.cloud.created
    assert re.search(rf"(?m)^{worker} .* alive .* workers ", output)
    assert worker in {
        task.node
        for task in reader.connect().call(LIST_TASKS, query=TasksQuery(service="guestbook.proxy"))
        if task.ready
    }


def test_newer_cli_upgrades_all_nodes(reader: Reader) -> None:
    newer = under_another_version("999.0", reader.home / "newer")
    reader.environment["PATH"] = f"{newer.program.parent}:{reader.environment['PATH']}"

    reader.sign("Donald")

    assert [node.version for node in reader.connect().call(LIST_NODES)] == ["999.0"] * 4


def test_removed_pool_deletes_its_server(reader: Reader) -> None:
    reader.follow("pool rm")

    reader.wait_until("the pool is gone", lambda client: not client.call(LIST_NODE_POOLS) and is_complete(client))
    assert reader.cloud.servers == {}


def test_destroyed_cluster_is_restored_onto_new_servers(reader: Reader) -> None:
    reader.follow("swarmlet backup")
    while reader.servers:
        reader.lab.destroy(reader.servers.popitem()[1])
    reader.boot(preinstalled=True, node4="10.77.0.11", node5="10.77.0.12", node6="10.77.0.13")
    password = (reader.home / "backup-password").read_text()
    (reader.home / "backup-password").write_text("it's $wrong")
    assert "password" in reader.follow("machine restore", status=1).splitlines()[-1]
    (reader.home / "backup-password").write_text(password)

    for result in (f"volume {VOLUME}: the running cluster restores", "nothing was changed"):
        reader.position -= 1
        assert result in reader.follow("machine restore")

    reader.wait_until("all tasks are ready", is_complete)
    reader.sign("Leslie")
    traces = reader.servers["node4"].run("ls /run; journalctl --sync; journalctl --all")
    assert not any(text in traces for text in ("swarmlet-restore", password.strip(), backup_servers.SECRET_KEY))


def test_host_is_retired(reader: Reader) -> None:
    assert reader.follow("machine rm").endswith(render_page("Leslie"))

    assert not reader.servers["node4"].path("/opt/swarmlet").exists()
    assert reader.position == len(BLOCK.findall(PAGE.read_text()))
