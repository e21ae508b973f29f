"""The full set of host checks. A check that cannot run is reported, and the others continue."""

import os
from collections.abc import Callable

from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.cluster.raft.storage.identity import read_identity
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.doctor.host import checks, kernel
from swarmlet.features.machines.doctor.host.basics import configured_ip_ranges, run_basic_host_checks
from swarmlet.features.machines.doctor.host.podman import collect_podman_facts
from swarmlet.features.machines.doctor.host.podman_checks import check_known_escapes, check_podman
from swarmlet.features.machines.doctor.host.ports import probe_required_ports
from swarmlet.features.machines.doctor.host.volumes import collect_volume_facts
from swarmlet.features.machines.doctor.results import CheckResult
from swarmlet.node.config import Config, ConfigError, check_engine, is_agent_running, load_secrets
from swarmlet.node.config.checks import check_addresses, check_data_dir
from swarmlet.node.runtime.podman.engine_check import PodmanSlow

CheckFunction = Callable[[], list[CheckResult]]


def run_host_checks(config: Config) -> list[CheckResult]:
    """Run all host checks. This blocks for about a second and leaves no changes behind."""
    election_timeout_s = config.timeouts.election_scale * RaftSettings().election_timeout_min_s
    check_functions: dict[str, CheckFunction] = {
        "agent": lambda: _check_agent(config),
        "ports": lambda: checks.check_ports(probe_required_ports(config)),
        "clock": lambda: checks.check_clock(kernel.is_clock_synchronised()),
        "disk speed": lambda: checks.check_disk_speed(
            kernel.measure_fsync_latencies_s(config.data_dir), election_timeout_s
        ),
        "host": lambda: run_basic_host_checks(config),
        "volumes": lambda: checks.check_volumes(collect_volume_facts(config)),
    }
    # Only a node with service or task IP ranges uses the kernel's NAT and bridges.
    if configured_ip_ranges(config):
        check_functions["kernel"] = lambda: checks.check_kernel(kernel.collect_kernel_facts())
        check_functions["firewall"] = lambda: checks.check_firewall(kernel.collect_firewall_facts(config))
    if config.runtime.kind == "podman":
        check_functions["podman"] = lambda: _run_podman_checks(config)

    results: list[CheckResult] = []
    for check, check_function in check_functions.items():
        results += _run_check(check, check_function)
    return results


def _run_check(check: str, check_function: CheckFunction) -> list[CheckResult]:
    """Run one group of checks. If it raises an expected error, return a result that reports the error."""
    try:
        return check_function()
    except ConfigError as error:
        fix = error.fix or f"fix the problem, or change {error.key} in {error.file}"
        return [CheckResult(check, "failure", f"{error.key} = {error.value} {error.message}", fix)]
    except PodmanSlow as error:
        return [CheckResult(check, "failure", str(error), "if `podman ps` hangs too, restart Podman's service")]
    except (OSError, SwarmletError) as error:
        fix = "run this as root" if os.geteuid() != 0 else "fix the problem, and run this again"
        return [CheckResult(check, "skipped", f"it can't be examined: {error}", fix)]


def _check_agent(config: Config) -> list[CheckResult]:
    """Check that the agent is running or, on a host that is not a node yet, that it could start."""
    # This and the `check_` functions below raise `ConfigError`, which the caller reports as a failed check.
    load_secrets(config)
    if config.api.unix is None:
        return [CheckResult("agent", "skipped", "it has no Unix socket, so its status is unknown", "set api.unix")]
    if is_agent_running(config):
        return [CheckResult("agent", "ok", f"it runs as {config.name}, at {config.address}")]
    check_addresses(config)
    check_data_dir(config)
    if read_identity(config.data_dir) is None:
        return [CheckResult("agent", "ok", f"an agent can listen on {config.address} and {config.api.listen}")]
    fix = f"systemctl start swarmlet, or swarmlet agent --config {config.file}"
    return [CheckResult("agent", "failure", f"this host is the node {config.name}, but its agent is not running", fix)]


def _run_podman_checks(config: Config) -> list[CheckResult]:
    check_engine(config)
    facts = collect_podman_facts(config)
    return [*check_podman(facts), *check_known_escapes(facts)]
