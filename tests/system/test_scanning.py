"""Vulnerability scanning with the real syft and grype in Podman, on a voter with a worker beside it.

The tests run in order: the cluster begins without scanner images and without a database.
"""

import json
import os
import platform
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools, scanners
from lab.cluster import Cluster, cluster, eventually
from lab.hosts import NamespaceHost
from lab.scanners import NEWER_ROWS, Advisory, DatabaseServer, debian_files, pack_layer, write_database, write_image
from lab.webhook import Webhook
from lab.workspace import run
from swarmlet.agent.from_config import read_memory_bytes
from swarmlet.model.service.placement import normalize_architecture

pytestmark = pytest.mark.full

JINJA = Advisory("GHSA-462w-v97r-4m45", "CVE-2019-10906", "python", "jinja2", "2.10.1", "high")
APPARMOR = Advisory("CVE-2016-1585", "CVE-2016-1585", "deb", "apparmor", severity="negligible")
KERNEL = Advisory("CVE-2023-3269", "CVE-2023-3269", "deb", "linux", "6.1.37-1", "high")
UNRATED = Advisory("PYSEC-2021-66", "CVE-2020-28493", "python", "jinja2", "2.11.3")
ADVISORIES = (JINJA, APPARMOR, KERNEL)
PACKAGES = {"libapparmor1": "apparmor 3.0.8-3", "linux-libc-dev": "linux 6.1.4-1"}
UNPACKED = "*-images/scanning/databases/*"
ARCHITECTURE = normalize_architecture(platform.machine())


class Lab:
    def __init__(self, lab: Cluster, server: DatabaseServer, directory: Path) -> None:
        self.made, self.server, self.directory = lab, server, directory
        self.voter, self.worker = lab.agents
        self.cli = self.voter.cli

    def push(self, name: str, *layers: bytes, can_run: bool = True) -> Path:
        layout = write_image(self.directory / name.replace(":", "-"), {ARCHITECTURE: layers}, can_run=can_run)
        self.cli("image", "push", str(layout), f"shop/{name}")
        return layout

    def push_application(self, tag: str, jinja: str, release: int = 12) -> Path:
        files = debian_files(release, PACKAGES) | scanners.fetch_python_package("jinja2", jinja)
        return self.push(f"web:{tag}", pack_layer(files))

    def deploy(self, tag: str) -> subprocess.CompletedProcess[str]:
        file = self.directory / "compose.yaml"
        file.write_text(f"services: {{web: {{image: 'swarmlet.internal/shop/web:{tag}', stop_grace_period: 0s}}}}")
        return self.cli("deploy", "shop", "-f", str(file), check=False, timeout_s=400)

    def scan(self, *target: str) -> Any:
        done = self.cli("image", "scan", *target, "-o", "json", check=False, timeout_s=400)
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def import_database(self, *advisories: Advisory, **options: Any) -> None:
        archive = write_database(self.directory / "imported.tar.gz", advisories, **options)
        self.worker.environment["SWARMLET_TOKEN"] = self.made.token
        self.worker.cli("image", "db", "import", str(archive))


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    if reason := conda_tools.why_unavailable("syft") or conda_tools.why_unavailable("grype"):
        pytest.skip(reason)
    with cluster(2, "podman", workers=1) as lab:
        gateway = f"{lab.hosts[0].address.rpartition('.')[0]}.254"
        with scanners.serve_databases(gateway) as server:
            for agent in lab.agents:
                agent.environment["no_proxy"] = gateway
                agent.own_settings |= {"scanning.database_url": server.url, "scanning.memory": "256MiB"}
            lab.start()
            lab.agents[0].cli("cluster", "settings", "set", *map("=".join, scanners.SETTINGS.items()))
            yield Lab(lab, server, tmp_path_factory.mktemp("scans"))


def test_cluster_without_database_or_scanners_deploys_reports_unknown_and_backs_off(lab: Lab) -> None:
    lab.push_application("old", "2.10.1")
    assert lab.server.requests == [], "nothing is fetched until an image needs a scan"

    deployed = lab.deploy("old")

    assert deployed.returncode == 0, deployed.stderr
    (row,) = eventually("it is unknown", lambda: [row for row in lab.scan() if row["status"] == "unknown"], 30)
    assert "HTTP status 503" in row["reason"] and "swarmlet image db import" in row["reason"]
    assert len(lab.server.requests) == 1
    assert lab.voter.get("/v1/status")["problems"] == []

    lab.server.publish(write_database(lab.directory / "database.tar.gz", ADVISORIES), checksum="sha256:" + "0" * 64)
    view = lab.scan("shop.web")

    assert view["status"] == "unknown" and "the scanner is unavailable" in view["reason"]
    assert lab.voter.get("/v1/vulnerability-database")["candidate"] is None, "the checksum was wrong"
    assert [row["is_affected"] for row in lab.scan("CVE-2019-10906")] == [None]


def test_cve_is_found_blocked_excepted_and_cleared_by_a_rebuild(lab: Lab) -> None:
    host = lab.voter.host
    assert isinstance(host, NamespaceHost)
    scanners.install_scanner_images(host)
    lab.server.publish(lab.directory / "database.tar.gz")
    lab.server.requests.clear()
    assert lab.scan("shop.web")["violations"] == []
    lab.cli("policy", "set", "--vulnerabilities", "block", "--severity", "high")
    lab.push_application("vulnerable", "2.10")

    blocked = lab.deploy("vulnerable")

    assert blocked.returncode == 1 and "waiting for the scan" in blocked.stderr
    assert "swarmlet policy allow shop.web CVE-2019-10906" in blocked.stderr

    lab.cli("policy", "allow", "shop.web", "CVE-2019-10906", "--owner", "ada", "--for", "30d")
    assert lab.deploy("vulnerable").returncode == 0
    lab.cli("policy", "revoke", "shop.web", "CVE-2019-10906", "--yes")
    lab.cli("scale", "shop.web=2")
    assert "yes" in lab.cli("image", "scan", "CVE-2019-10906").stdout
    assert lab.cli("image", "scan", "shop.web", check=False).returncode == 1

    lab.push_application("rebuilt", "2.11.0")
    rebuilt = lab.deploy("rebuilt")

    assert rebuilt.returncode == 0 and "CVE" not in rebuilt.stderr, rebuilt.stderr
    eventually("no service is affected", lambda: lab.scan("CVE-2019-10906") == [], 60)
    assert len(lab.server.requests) == 2, "one listing and one archive for the whole cluster"


def test_debug_container_waits_for_its_scan_and_is_blocked(lab: Lab) -> None:
    lab.push("tools:1", pack_layer(scanners.fetch_python_package("jinja2", "2.10")))

    def debug(name: str) -> subprocess.CompletedProcess[str]:
        image = f"swarmlet.internal/shop/{name}"
        return lab.cli("task", "debug", "shop.web", "--image", image, "--", "/sleep", "0", check=False)

    blocked = debug("tools:1")

    assert blocked.returncode and "waiting for the scan" in blocked.stderr and JINJA.cve in blocked.stderr
    assert (allowed := debug("web:old")).returncode == 0, allowed.stderr


def test_findings_equal_those_of_grype_run_by_hand(lab: Lab) -> None:
    """grype downloads from the same server, which also shows that the server's layout is the real one."""
    settings = {"DB_CACHE_DIR": str(lab.directory / "cache"), "DB_UPDATE_URL": lab.server.url}
    settings |= {"CHECK_FOR_APP_UPDATE": "false"}
    environment = {"PATH": os.environ["PATH"], **{f"GRYPE_{key}": value for key, value in settings.items()}}
    command = [str(conda_tools.install("grype")), f"oci-dir:{lab.directory / 'web-vulnerable'}", "-o", "json"]
    by_hand = json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)

    findings = lab.scan("shop/web:vulnerable")["findings"]

    assert sorted((f["id"], f["severity"], f["package"], f["version"], f["fixed_in"]) for f in findings) == sorted(
        (flaw["id"], flaw["severity"].lower(), package["name"], package["version"], flaw["fix"]["versions"])
        for flaw, package in ((match["vulnerability"], match["artifact"]) for match in by_hand["matches"])
    )
    # The Debian finding needs the source package, and the kernel's is left out: an image runs no kernel.
    assert {finding["id"] for finding in findings} == {JINJA.id, APPARMOR.id}


def test_sbom_is_cyclonedx_and_findings_are_available_as_sarif(lab: Lab) -> None:
    sbom = json.loads(lab.cli("image", "sbom", "shop/web:vulnerable").stdout)
    (sarif,) = json.loads(lab.cli("image", "scan", "shop/web:vulnerable", "--sarif", check=False).stdout)["runs"]

    assert sbom["bomFormat"] == "CycloneDX" and "pkg:pypi/jinja2@2.10" in [c.get("purl") for c in sbom["components"]]
    assert [(result["ruleId"], result["level"]) for result in sarif["results"]] == [
        (JINJA.id, "error"),
        (APPARMOR.id, "note"),
    ]


def test_sbom_from_another_tool_is_not_trusted(lab: Lab) -> None:
    lab.push("forged:1", pack_layer(scanners.fetch_python_package("jinja2", "2.10")))
    (lab.directory / "sbom.json").write_text('{"bomFormat": "CycloneDX", "specVersion": "1.6", "components": []}')
    attach = ("attach", "--plain-http", "-u", "lab", "-p", lab.made.token, "127.0.0.1:8420/shop/forged:1")
    arguments = (*attach, "--artifact-type", "application/vnd.cyclonedx+json", "sbom.json")
    subprocess.run([*lab.voter.host.enter(), conda_tools.install("oras"), *arguments], cwd=lab.directory, check=True)

    assert lab.scan("shop/forged:1")["violations"] == [JINJA.cve]


def test_image_that_grype_cannot_check_is_unknown_and_blocked(lab: Lab) -> None:
    lab.push_application("stretch", "2.11.0", release=9)
    lab.push("empty:1", pack_layer({"program": b"\x7fELF"}), can_run=False)
    lab.push("anonymous:1", pack_layer({"var/lib/dpkg/status": debian_files(12, PACKAGES)["var/lib/dpkg/status"]}))

    blocked = lab.deploy("stretch")

    assert blocked.returncode == 1 and "does not cover its distribution 'debian 9'" in blocked.stderr
    for name, reason in (("empty", "no package"), ("anonymous", "distribution")):
        view = lab.scan(f"shop/{name}:1")
        assert view["status"] == "unknown" and reason in view["reason"]


def test_index_is_scanned_for_the_platforms_of_the_nodes(lab: Lab) -> None:
    old, new = (pack_layer(scanners.fetch_python_package("jinja2", version)) for version in ("2.10", "2.11.0"))
    layout = write_image(lab.directory / "index", {"s390x": [old], ARCHITECTURE: [new]})
    lab.cli("image", "push", str(layout), "shop/index:1")

    view = lab.scan("shop/index:1")

    assert (view["status"], view["platforms"]) == ("clean", [f"linux/{ARCHITECTURE}"])


def test_image_of_countless_files_ends_at_the_memory_limit_and_is_unknown(lab: Lab) -> None:
    names = (f"d{number % 1000}/{number}" for number in range(300_000))
    lab.push("countless:1", b"".join(tarfile.TarInfo(name).tobuf(tarfile.USTAR_FORMAT) for name in names) + bytes(1024))

    host = lab.voter.host
    assert isinstance(host, NamespaceHost)
    lab.voter.request("POST", "/v1/image-scans", {"image": "shop/countless:1"})

    def find_idle_syft() -> list[Path]:
        pids = run(*host.podman(), "ps", "--filter", "name=swarmlet-scan", "--format", "{{.Pid}}").split()
        return [thread for pid in pids for thread in Path(f"/proc/{pid}/task").glob("*") if is_idle(thread)]

    def is_idle(thread: Path) -> bool:
        return run("ionice", "--pid", thread.name).strip() == "idle"

    threads = eventually("syft runs with idle I/O priority", find_idle_syft, 60)
    assert (threads[0] / "oom_score_adj").read_text() == "1000\n"
    view = lab.scan("shop/countless:1")

    assert view["status"] == "unknown" and "limit of 256 MiB" in view["reason"]
    assert "swarmlet-scan" not in run(*host.podman(), "ps", "-a")


def test_new_database_rechecks_running_images_and_alerts_on_an_unrated_finding(lab: Lab) -> None:
    webhook = Webhook(lab.made)
    try:
        webhook.subscribe()
        sbom = lab.cli("image", "sbom", "shop.web").stdout

        lab.import_database(*ADVISORIES, UNRATED)

        (alert,) = eventually("the alert arrives", lambda: webhook.of("new-vulnerability"), 60)
    finally:
        webhook.close()
    assert alert.body["subject"] == "shop.web" and UNRATED.cve in alert.body["summary"]
    assert lab.cli("image", "sbom", "shop.web").stdout == sbom, "syft runs once per digest"


def test_grype_that_is_too_old_is_reported_until_it_is_replaced(lab: Lab) -> None:
    def reports() -> list[str]:
        return [lab.cli(*command, check=False).stdout for command in (["status"], ["image", "db", "inspect"])]

    # An earlier test has left a deployment that the policy refused.
    earlier_problems = lab.voter.get("/v1/status")["problems"]
    assert all(problem.startswith("Deployment") for problem in earlier_problems), earlier_problems

    lab.import_database(*ADVISORIES, schema=(6, 2, 0))
    assert all("schema 6.1.4, not 6.2.0" in text and "scanning.grype_image" in text for text in reports())

    with pytest.raises(RuntimeError, match="was rejected"):
        lab.import_database(*ADVISORIES, schema=(6, 2, 0), statement=NEWER_ROWS)
    assert all("cannot load it" in text and "scanning.grype_image" in text for text in reports())
    assert lab.scan("shop/web:vulnerable")["violations"] == [JINJA.cve], "the last database is unpacked again"

    host = lab.voter.host
    assert isinstance(host, NamespaceHost)
    run(*host.podman(), "tag", scanners.IMAGES["grype"], "localhost/lab-grype:2")
    lab.cli("cluster", "settings", "set", "scanning.grype_image=localhost/lab-grype:2")
    eventually("the problem is gone", lambda: lab.voter.get("/v1/status")["problems"] == earlier_problems, 60)


def test_bad_database_is_rejected_and_a_stale_one_makes_results_unknown(lab: Lab) -> None:
    before, junk = lab.voter.get("/v1/vulnerability-database")["digest"], lab.directory / "junk.tar.gz"
    junk.write_bytes(b"\x1f\x8b" + os.urandom(4 << 20))

    rejected = lab.cli("image", "db", "import", str(junk), check=False)

    assert rejected.returncode == 1 and "was rejected" in rejected.stderr
    assert lab.voter.get("/v1/vulnerability-database")["digest"] == before

    lab.import_database(*ADVISORIES, age_s=6 * 86_400)
    view = eventually("it is checked", lambda: (view := lab.scan("shop.web"))["status"] != "pending" and view, 60)

    assert view["status"] == "unknown" and "over 5 days old" in view["reason"]
    assert lab.made.stalls() == []


def test_scans_move_to_a_voter_with_room_and_wait_while_none_has_any(tmp_path: Path) -> None:
    with cluster(2, "podman") as lab:
        for agent in lab.agents:
            assert isinstance(agent.host, NamespaceHost)
            scanners.install_scanner_images(agent.host)
            agent.own_settings |= scanners.SETTINGS
        lab.start()
        first = lab.agents[0]
        layer = pack_layer(scanners.fetch_python_package("jinja2", "2.10"))
        first.cli("image", "push", str(write_image(tmp_path / "image", {ARCHITECTURE: [layer]})), "shop/web:1")
        first.cli("image", "db", "import", str(write_database(tmp_path / "database.tar.gz", ADVISORIES)))

        def holders() -> list[str]:
            return [agent.name for agent in lab.agents if any(agent.data_directory.parent.glob(UNPACKED))]

        def reserve(*names: str, options: tuple[str, ...] = ()) -> None:
            """Reserve all memory of some nodes, without using it."""
            resources = {"reservations": {"memory": str(read_memory_bytes("MemTotal") - (64 << 20))}}
            services = {
                name: {
                    "image": "swarmlet.internal/shop/web:1",
                    "stop_grace_period": "0s",
                    "deploy": {"resources": resources, "placement": {"constraints": [f"node.hostname == {name}"]}},
                }
                for name in names
            }
            (file := tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
            first.cli("deploy", "shop", "-f", str(file), *options)

        def status() -> tuple[str, str]:
            row = first.get("/v1/image-scans/report?image=shop/web:1")
            return row["status"], row["reason"]

        (holder,) = holders()
        (other,) = {agent.name for agent in lab.agents} - {holder}
        first.cli("policy", "set", "--vulnerabilities", "ignore")
        reserve(holder, other)
        first.request("POST", "/v1/image-scans", {"image": "shop/web:1"})

        eventually("the scan waits", lambda: "waiting for room" in status()[1], 60)
        assert "tasks neither use nor reserve" in first.cli("status", check=False).stdout
        assert holders() == [holder]

        reserve(holder, options=(f"--accept-risk=removes-services:{other}",))

        eventually("it is scanned", lambda: status()[0] == "vulnerable", 120)
        eventually("only the new scanner has a database", lambda: holders() == [other], 60)
        assert first.get("/v1/status")["problems"] == []
