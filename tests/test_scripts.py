"""Checks that manually run scripts, such as the benchmarks, keep working."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from benchmarks import report
from benchmarks.failover import was_in_flight
from lab.cluster import EXAMPLE, ROOT, cluster, eventually, fetch_body
from lab.programs.steady import Request
from lab.workspace import data_plane_pids, start_time
from soaking import checks
from soaking.timeline import Violation
from soaking.workload import Clients

TOOLS = Path(__file__).parents[1] / "tools"
MODULES = sorted(".".join(path.relative_to(TOOLS).with_suffix("").parts) for path in TOOLS.rglob("*.py"))


@pytest.mark.parametrize("module", [name for name in MODULES if not name.endswith("__main__")])
def test_every_module_of_the_tools_loads(module: str) -> None:
    import_module(module)


@pytest.mark.parametrize(
    ("took_s", "unmeasured", "status", "last"),
    [
        (2.0, "", 0, "all targets are met"),
        (4.0, "", 1, "MISSED: lost host (4 s, target ≤ 3 s)"),
        (2.0, "the peer's", 0, "all measured targets are met; NOT MEASURED: the peer's"),
    ],
)
def test_benchmark_summary_names_the_missed_targets(
    took_s: float,
    unmeasured: str,
    status: int,
    last: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(report, "RESULTS", tmp_path / "docs/benchmark-results")

    assert report.finish("some", [report.row("lost host", [took_s] * 3, "s", at_most=3.0)], unmeasured) == status

    assert capsys.readouterr().out.splitlines()[-1] == last


def test_target_is_not_reported_as_met_if_its_baseline_was_not_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(report, "RESULTS", tmp_path / "docs/benchmark-results")

    report.finish("some", [report.compared_row("writes", [9000.0], "/s", "etcd", [], at_least_ratio=1.0)])

    assert capsys.readouterr().out.splitlines()[-1] == "all measured targets are met; NOT MEASURED: writes"


@pytest.mark.parametrize(
    ("connected_at", "ended_at", "is_in_flight"), [(9, 12, True), (None, 12, False), (11.1, 12, False), (8, 9, False)]
)
def test_only_a_request_connected_during_a_kill_counts_as_in_flight(
    connected_at: float | None, ended_at: float, is_in_flight: bool
) -> None:
    assert was_in_flight(Request(8, connected_at, ended_at, "", "reset"), [(10, 11)]) == is_in_flight


@pytest.mark.parametrize(
    ("second_began", "thaws", "overlaps"),
    [("10.3", [], 0), ("10.1", [], 1), ("10.1", [10.15], 0), ("9.95", [10.15], 1), ("10.1", [9.1], 1)],
)
def test_the_soak_sees_an_exclusive_service_that_ran_twice_except_at_a_thaw(
    second_began: str, thaws: list[float], overlaps: int, tmp_path: Path
) -> None:
    (tmp_path / "first").write_text("9.9\n10.0\n10.2\n")
    (tmp_path / "second").write_text(f"{second_began}\n10.4\n")

    assert len(checks.exclusive_overlaps(tmp_path, thaws)) == overlaps


@pytest.mark.cluster
def test_power_cut_records_no_exits_and_tasks_restart_with_the_host() -> None:
    with cluster(1, "process") as one:
        one.start()
        (agent,) = one.agents
        one.deploy("hello", EXAMPLE.read_text())
        one.wait_converged("hello", 60)
        containers = agent.data_directory / "containers"

        def supervisors_alive() -> int:
            return sum(bool(start_time(int(run.read_text().split()[1]))) for run in containers.glob("*/run"))

        before = supervisors_alive()
        assert before

        agent.lose_host()

        assert not supervisors_alive()
        assert not list(containers.glob("*/exit*"))
        agent.start([])
        eventually("all run again", lambda: supervisors_alive() == before, 60)


@pytest.mark.cluster
def test_soak_detects_a_data_plane_crash_and_restart() -> None:
    with cluster(1, "process") as lab:
        lab.start()
        (agent,) = lab.agents
        agent.cli("deploy", "hello", "-f", str(EXAMPLE))
        eventually("its port answers", lambda: fetch_body(agent.host.address), 30)
        assert not checks.data_plane_crashes(lab)

        (first,) = data_plane_pids(agent.data_directory)
        os.kill(first, signal.SIGABRT)
        eventually("another one is there", lambda: set(data_plane_pids(agent.data_directory)) - {first}, 30)

        (crash,) = checks.data_plane_crashes(lab)
        assert "Aborted" in crash


def test_the_soak_counts_connections_of_peers_apart_from_an_agents_other_descriptors() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as peer:
        port = listener.getsockname()[1]
        peer.connect(("127.0.0.1", port))
        assert checks.of_agent(os.getpid(), port)["connections of peers"] == 0, "it is the kernel's yet"

        with listener.accept()[0]:
            apart, together = checks.of_agent(os.getpid(), port), checks.of_agent(os.getpid(), peer_port=1)

    assert (apart["connections of peers"], apart["descriptors"]) == (1, together["descriptors"] - 1)


def test_soak_fails_if_the_store_answers_no_requests() -> None:
    with cluster(1, "process") as never_started, pytest.raises(Violation, match="only 0 of the clients'"):
        Clients(never_started, round_number=1, seed=1).finish()


def test_sbom_lists_each_locked_package_with_hashes_and_dependents() -> None:
    lock = (ROOT / "swarmlet/features/machines/release/requirements.lock").read_text()

    text = subprocess.run([sys.executable, ROOT / "scripts/sbom"], capture_output=True, text=True, check=True).stdout

    components, dependencies = (json.loads(text)[section] for section in ("components", "dependencies"))
    pins = [re.sub(r"\[.*\]", "", line.split()[0]) for line in lock.splitlines() if not line.startswith(" ")]
    assert [f"{component['name']}=={component['version']}" for component in components] == pins
    assert text.count('"SHA-256"') == lock.count("--hash=")
    assert {name for dependency in dependencies for name in dependency["dependsOn"]} == {
        component["name"] for component in components
    }


def test_the_demo_installs_a_subset_of_the_locked_development_packages() -> None:
    """`scripts/setup` relies on that when it finds the development packages installed."""

    def read_pins(lock: str) -> set[str]:
        return set(re.findall(r"(?m)^\S+==\S+", (ROOT / lock).read_text()))

    assert read_pins("requirements-demo.lock") < read_pins("requirements-dev.lock")
