"""The pytest plugin behind `scripts/test`: tiers, areas, work units for pytest-xdist, unexpected skips, and CPU time.

A test is in the fast tier unless it is marked `cluster`, `full` or `vm`. A test's marker overrides its module's.
The fast tier runs as an ordinary user, so a test marked `root` or in `tests/system` is at least in the cluster tier.
Tests outside the selected tiers are deselected, so a skip means that the machine lacks something.

`tools/full_tier` builds on this plugin to resume the full tier, and to cut it into slices.
"""

import ctypes.util
import gc
import math
import os
import shutil
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Generator
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import TypeVar

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings

from swarmlet._util.interpreter import GC_THRESHOLD

TESTS = Path(__file__).parent
TIERS = ("fast", "cluster", "full")
VM_TIER = "vm"
"""Runs only on request."""
Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)

OUT_OF_TIME = "the time limit of this run was reached"
DEADLINE_S = pytest.StashKey[float]()
"""When `--time-limit` ends, by the monotonic clock."""
WORK_UNIT = pytest.StashKey[str]()
"""Tests with the same value run on one worker. The default is the module's name."""

EXPECTED_SKIPS = (
    OUT_OF_TIME,
    # Properties of the kernel or the machine, which no package can change.
    "this file system does not say when a file was made",
    "temporary files are in memory here",
    "only root can read this checkout or its Python",
    "this machine is a node",
    "this kernel cannot shut down ext4 on a loop device, so power cuts keep unsynced writes",
    # Behaviour that one runtime or one Podman version does not have.
    "processes have their host's network, all of them",
    "Podman 4 gives its host's names to all containers",
    "only the Debian 13 guest has firewalld and Docker",
)

AREAS = {
    # Core packages.
    "agent": "boot lab_hosts libraries machines systemd upgrade",
    "api": "api_memory connections openapi",
    "cli": "terminal",
    "client": "client ssh_addresses",
    "cluster": "addresses formation gossip identity internet join machines nat recovery stolen_node wide_area",
    "compose": "applications compose docker_parity",
    "dataplane": (
        "datagrams distance egress ingress ipv6 isolation mtu names names_quorum ports reach shared_ports traffic"
    ),
    "migrations": "earlier_servers earlier_versions interrupted_migrations upgrade_reports",
    "main": "run setup_command",
    "network": "distance egress isolation names names_quorum ports reach vip",
    "node": "boot containers damaged_node devices disks faults kept_containers pods power_cuts power_loss processes "
    "same_process task_order",
    "outbound": "alerts git upstream_parity volume_backups",
    "workloads": "jobs limits main_job observation pods rollouts scaling scheduler wrong_port",
    # Features.
    "access": "access audit oidc_providers",
    "adoption": "adoption adoption_cluster",
    "alerts": "alerts outages",
    "backups": "awkward_applications awkward_databases "
    "backup_matrix backup_protection disasters earlier_backups image_backups recovery saved_deployments "
    "sealed_backups "
    "stack_backups volume_backups volume_recovery",
    "clones": "clones copy_limits production refresh rehearsal tutorial",
    "dashboard": "dashboard dashboard_access dashboard_deployments dashboard_forms dashboard_proxy dashboard_races "
    "dashboard_outage dashboard_releases dashboard_restores dashboard_stacks dashboard_status "
    "dashboard_templates dashboard_updates",
    "databases": "awkward_databases backup_matrix backup_protection conversions rehearsed_upgrades sort_order",
    "deployments": "automatic_restore "
    "clones conversions dashboard_deployments deploy_snapshots deployments everyday_deploys "
    "interrupted_restores password_changes rehearsal risks undo",
    "rehearsals": "rehearsal rehearsal_outcomes rehearsal_verdicts rehearsed_code_volumes rehearsed_upgrades",
    "diagnosis": "deaths diagnose",
    "git": "git gitea risks sops_builds tutorial",
    "images": "blob_transfer builds built_applications disk_growth image_backups image_commands image_faults pulls "
    "registry upstream upstream_parity",
    "ingress": "certificates dns_challenges dns_failover ingress port_handover",
    "kubernetes": "migration",
    "logs": "log_archive logs long_log",
    "machines": "bootstrap cluster_upgrade doctor first_machine getting_started installation other_systems "
    "provisioning python_packages readiness readme real_networks reboot servers setup_script tutorial upgrade",
    "mcp": "mcp risks",
    "metrics": "metrics prometheus",
    "nodes": "nodes removal settings",
    "policies": "limits",
    "pools": "node_pools pools",
    "scanning": "scanning",
    "secrets": "sealed_backups secrets worker_disk",
    "server_loss": "server_loss",
    "sessions": "sessions",
    "stacks": "applications benchmarks ci_examples message_queue observation plan project_commands rollouts",
    "templates": "templates",
    "updates": "adoption_updates dashboard_updates probation updates",
    "volumes": "confirmed_writes data host_paths snapshot_sets volume_commands volume_faults volume_operations "
    "volume_safety volume_soak",
}
"""The modules in `tests/e2e` and `tests/system` that test each core package or feature.

Any other test's area is its directory in `tests` or `tests/features`.
"""
AGENT_DIRECTORIES = {"e2e", "system"}
"""Their tests start real agents."""

CPU_AT_START_S = pytest.StashKey[float]()
MODULES_REPORTED = 15

LONG_EXAMPLES, SHORT_EXAMPLES = 100, 20
"""Hypothesis examples per property, in the full tier and below it."""


def scaled(count: int) -> int:
    """Return how many of `count` examples or seeds to run: all in the full tier, a fifth below it."""
    return math.ceil(count * settings().max_examples / LONG_EXAMPLES)


def tier_of(item: pytest.Item) -> str:
    """Return the lowest tier that runs the test."""
    for node in reversed(item.listchain()):
        names = {marker.name for marker in node.own_markers}
        for tier in (VM_TIER, "full", "cluster"):
            if tier in names:
                return tier
    needs_root = _uses_engine(item) or item.get_closest_marker("root") or "system" in areas_of(item.path)
    return "cluster" if needs_root else "fast"


def list_tiers(item: pytest.Item) -> set[str]:
    """Return all tiers that run the test."""
    tiers = {tier_of(item)}
    if is_hypothesis_test(getattr(item, "obj", None)) or item.get_closest_marker("scaled"):
        tiers.add("full")  # again, at full length
    return tiers


def shares_cluster(item: pytest.Item) -> bool:
    """Return whether the test's module borrows the cluster of `tests/system/conftest.py`."""
    return item.get_closest_marker("shared_cluster") is not None


def areas_of(path: Path) -> set[str]:
    """Return the names by which `--area` selects a test module."""
    parts = path.relative_to(TESTS).parts
    if parts[0] == "features":
        return set(parts[:2])
    if parts[0] in AGENT_DIRECTORIES:
        name = path.stem.removeprefix("test_")
        return {parts[0], *(area for area, modules in AREAS.items() if name in modules.split())}
    return {parts[0]}


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("swarmlet")
    group.addoption(
        "--tier", action="append", choices=(*TIERS, VM_TIER), help="run this tier (repeatable; default: all but vm)"
    )
    group.addoption("--area", action="append", help="run this feature or directory of tests/ (repeatable)")
    group.addoption("--time-limit", type=float, metavar="SECONDS", help="skip the tests that have not ended by then")
    group.addoption("--strict-skips", action="store_true", help="fail on a skip that is not in EXPECTED_SKIPS")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # A background shell starts us with SIGINT ignored. Children would inherit that, and tests of Ctrl-C would hang.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    gc.set_threshold(GC_THRESHOLD)  # as in the agent
    config.stash[DEADLINE_S] = time.monotonic() + (config.option.time_limit or math.inf)
    is_long = "full" in (config.option.tier or TIERS)
    # Hypothesis would fail an example for the time that it takes, which depends on the machine's load.
    settings.register_profile(
        "swarmlet",
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        max_examples=LONG_EXAMPLES if is_long else SHORT_EXAMPLES,
    )
    settings.load_profile("swarmlet")
    # pytest's default is too long for Podman's runroot (50 characters) and Unix sockets (108), whatever TMPDIR is.
    if config.option.basetemp is None:
        config.option.basetemp = tempfile.mkdtemp(prefix="sw-", dir="/tmp")
        config.add_cleanup(partial(shutil.rmtree, config.option.basetemp, ignore_errors=True))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare every worker from importing the modules that cannot have a selected test."""
    if not collection_path.match("test_*.py"):
        return None
    areas = areas_of(collection_path)
    if config.option.tier == ["fast"] and areas & {"system", VM_TIER}:
        return True
    return None if _is_in_area(collection_path, config) else True


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None, None, None]:
    selected, deselected = [], []
    for item in items:
        (selected if _is_selected(item, config) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
    yield
    for item in items:
        item.add_marker(pytest.mark.xdist_group(_name_work_unit(item)))
    # Long work units start first, so that no worker is left with one at the end. Assigned ones are already in order.
    if hasattr(config, "workerinput") and not any(WORK_UNIT in item.stash for item in items):
        items.sort(key=lambda item: (not _uses_engine(item), not shares_cluster(item), not _starts_agents(item)))


def pytest_collection_finish() -> None:
    gc.freeze()  # or every full garbage collection scans all modules and tests


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[CPU_AT_START_S] = _read_cpu_s()
    remaining_s = item.config.stash[DEADLINE_S] - time.monotonic()
    if 0 < remaining_s < math.inf:
        # pytest-timeout interrupts a test that is still running at the limit.
        item.add_marker(pytest.mark.timeout(remaining_s), append=False)
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if _is_out_of_time(item.config):
        pytest.skip(OUT_OF_TIME)
    if item.get_closest_marker("root") and os.geteuid() != 0:
        pytest.skip("needs root")
    for marker in item.iter_markers("needs"):
        if not _is_installed(package := marker.args[0]):
            pytest.skip(f"needs a Debian package: apt-get install {package}")


@cache
def _is_installed(package: str) -> bool:
    """Return whether a package's program, or for `libNAME-N` its library, is available."""
    if package.startswith("lib"):
        return ctypes.util.find_library(package.removeprefix("lib").rpartition("-")[0]) is not None
    return shutil.which(package.removesuffix("-static")) is not None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown":
        report.cpu_s = _read_cpu_s() - item.stash[CPU_AT_START_S]  # pytest-xdist sends a report's attributes along
    if report.failed and _is_out_of_time(item.config):
        report.outcome = "skipped"
        report.longrepr = (report.fspath, report.location[1] or 0, OUT_OF_TIME)
    return _fail_unexpected_skip(report, item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unexpected_skip((yield), collector.config)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """List the modules that used the most CPU time, which limits a run on few cores, beside the slowest tests."""
    cpu_s: Counter[str] = Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            cpu_s[report.fspath] += getattr(report, "cpu_s", 0)
    if cpu_s and config.option.durations is not None:
        terminalreporter.section(f"CPU time by module, of {cpu_s.total():.0f} s")
        for module, seconds in cpu_s.most_common(MODULES_REPORTED):
            terminalreporter.line(f"{seconds:6.1f}s {module}")


def _fail_unexpected_skip(report: Report, config: pytest.Config) -> Report:
    if config.option.strict_skips and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in EXPECTED_SKIPS:
            report.outcome, report.longrepr = "failed", f"unexpected skip (see tests/tiers.py): {reason}"
    return report


def _is_out_of_time(config: pytest.Config) -> bool:
    return time.monotonic() >= config.stash[DEADLINE_S]


def _is_selected(item: pytest.Item, config: pytest.Config) -> bool:
    return not list_tiers(item).isdisjoint(config.option.tier or TIERS) and _is_in_area(item.path, config)


def _is_in_area(path: Path, config: pytest.Config) -> bool:
    return not config.option.area or not areas_of(path).isdisjoint(config.option.area)


def _name_work_unit(item: pytest.Item) -> str:
    """Return a name that the test shares with the tests that run on the same worker, in order."""
    if _uses_engine(item):
        return "engine"  # engines on the machine's own network would share bridges and subnets
    if WORK_UNIT in item.stash:
        return item.stash[WORK_UNIT]
    if shares_cluster(item):
        return "shared-cluster"  # so that only one worker has to start that cluster
    return ".".join(item.path.relative_to(TESTS).with_suffix("").parts)


def _starts_agents(item: pytest.Item) -> bool:
    return not areas_of(item.path).isdisjoint(AGENT_DIRECTORIES)


def _read_cpu_s() -> float:
    """Return the CPU time of this process and of the children that it has waited for, such as agents that ended."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _uses_engine(item: pytest.Item) -> bool:
    return "podman_engine" in getattr(item, "fixturenames", ()) or item.get_closest_marker("engine") is not None
