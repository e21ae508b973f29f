"""Restores from the dashboard, in Chromium on agents with the process runtime."""

import re
import socket
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from lab import backup_servers
from lab.cluster import cluster, eventually
from lab.dashboard import launch_browser
from lab.volumes import read_marker, volumes_directory
from swarmlet.features.volumes.storage.marker import TreeKind
from tests.e2e.test_dashboard_forms import check_both_widths, open_dashboard
from tests.system.test_dashboard import button, card, check_page, visit

pytestmark = [pytest.mark.full, pytest.mark.needs("restic")]

VOLUME = "/v1/volumes/shop_data"
COMPOSE = """
services:
  db: {image: swarmlet-demo:latest, scale: 0, volumes: [data:/data]}
volumes:
  data: {x-swarmlet: {backup: {}}}
"""
WITHIN_S = 120.0


def test_data_of_a_silent_node_is_replaced_only_once_the_user_says_that_it_is_off(tmp_path: Path) -> None:
    (tmp_path / "rows").write_text("monday")
    with cluster(2, "process", workers=1) as lab, launch_browser() as browser:
        lab.start()
        voter, worker = lab.agents
        voter.cli("volume", "import", "shop_data", str(tmp_path), "--node", worker.name)
        lab.deploy("shop", COMPOSE)
        eventually("it has a backup", lambda: voter.get(VOLUME)["last_backup"], WITHIN_S)

        with open_dashboard(lab, browser, lab.token) as page:
            dialog = page.get_by_role("dialog")
            restore = button(page.get_by_role("article", name="Backup").first, "Restore")
            visit(page, "stacks/shop")
            restore.click()
            expect(button(dialog, "Restore")).to_be_enabled()
            expect(dialog.get_by_role("checkbox")).to_have_count(0)
            button(dialog, "Cancel").click()

            worker.lose_host()
            eventually("the node is down", lambda: voter.get(VOLUME)["state"] == "unavailable", WITHIN_S)
            page.reload()
            restore.click()
            expect(dialog).to_contain_text(f"{worker.name} is not responding")
            expect(button(dialog, "Restore")).to_be_disabled()

            dialog.get_by_label(f"Give up the data on {worker.name}").check()
            expect(dialog.locator(".command")).to_contain_text("--force")
            check_page(page)
            button(dialog, "Restore").click()

            eventually("the volume is back", lambda: voter.get(VOLUME)["node"] == voter.name, WITHIN_S)


def test_removed_stack_is_restored_from_its_volume_and_the_replaced_data_comes_back(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "rows").write_text("monday")
    with cluster(1, "process") as lab, launch_browser() as browser:
        lab.start()
        agent = lab.agents[0]
        (tmp_path / "backups").mkdir()
        agent.cli("backup", "repository", "set", "default", str(tmp_path / "backups"))
        agent.cli("volume", "import", "shop_data", str(source))
        lab.deploy("shop", COMPOSE)
        eventually("it has a backup", lambda: agent.get(VOLUME)["last_backup"], WITHIN_S)
        backups = "/v1/stack-backups/shop"
        eventually("its deployment is saved", lambda: agent.get(backups)["cluster_state"] == "saved", WITHIN_S)

        def locate_rows() -> Path:
            volume_id = agent.get(VOLUME)["id"]
            (live,) = (tree for tree in read_marker(agent, volume_id)["trees"] if tree["kind"] == TreeKind.DATA)
            return volumes_directory(agent) / str(volume_id) / str(live["directory"]) / "data/rows"

        locate_rows().write_text("tuesday")
        agent.request("DELETE", "/v1/stacks/shop", timeout_s=WITHIN_S)

        with open_dashboard(lab, browser, lab.token, timezone_id="Europe/Berlin") as page:
            dialog = page.get_by_role("dialog")
            backup = page.get_by_role("article", name="Backup").last

            def confirm(number: int) -> None:
                expect(button(dialog, "Restore")).to_be_enabled()
                expect(dialog).not_to_contain_text("UTC")
                check_both_widths(page)
                button(dialog, "Restore").click()
                expect(card(page, f"Deployment {number}").locator("header")).to_contain_text("healthy")
                visit(page, "stacks/shop")

            visit(page, "volumes/shop_data")
            page.get_by_role("link", name="Restore…").click()
            expect(backup).to_contain_text(re.compile(r"\d\d:\d\d:\d\d CES?T"))
            check_both_widths(page)
            button(backup, "Restore").click()
            confirm(1)
            assert locate_rows().read_text() == "monday"

            button(backup, "Restore").click()
            expect(dialog).to_contain_text("Nothing changes")
            expect(button(dialog, "Restore")).to_be_disabled()
            button(dialog, "Cancel").click()

            button(page.get_by_role("article", name=re.compile("^Data that .* replaced")), "Restore").click()
            confirm(2)
            assert locate_rows().read_text() == "tuesday"


def test_repository_that_hangs_is_named_on_the_stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if reason := backup_servers.why_no_s3():
        pytest.skip(reason)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
    source = tmp_path / "source"
    source.mkdir()
    (source / "rows").write_text("monday")
    with cluster(1, "process") as lab, launch_browser() as browser:
        lab.start()
        agent = lab.agents[0]
        with backup_servers.s3_server(tmp_path) as bucket:
            agent.cli("backup", "repository", "set", "default", bucket)
            agent.cli("volume", "import", "shop_data", str(source))
            lab.deploy("shop", COMPOSE)
            eventually("it has a backup", lambda: agent.get(VOLUME)["last_backup"], WITHIN_S)
            eventually("that is tested", lambda: not agent.get("/v1/clones")["items"], WITHIN_S)

        silent_address = ("127.0.0.1", urlsplit(bucket.removeprefix("s3:")).port)
        with socket.create_server(silent_address), open_dashboard(lab, browser, lab.token) as page:
            agent.cli("backup", "run", "shop", "--detach")
            visit(page, "stacks/shop")

            notice = "Its backup waits, since repository default has not responded for"
            expect(page.locator("main")).to_contain_text(notice, timeout=2 * WITHIN_S * 1000)
            check_both_widths(page)
