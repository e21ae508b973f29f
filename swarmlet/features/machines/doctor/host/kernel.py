"""Probes of kernel features. All functions block and may raise `OSError`.

Each feature is tested with the data plane's own rules in a temporary network namespace. Module lists and version
numbers would be wrong for built-in features and backports.
"""

import ctypes
import os
import socket
import subprocess
import tempfile
import time
from pathlib import Path

from swarmlet._util.nftables import Nftables
from swarmlet.dataplane.host.return_routes import render_bridge_redirect, render_transparent_proxy_rules
from swarmlet.dataplane.service_ips.kernel import (
    describe_forwarding_fix,
    find_input_fix,
    find_ipv6_forwarding_fix,
    is_forwarding_blocked,
    render_handshake_rules,
    render_redirect_rules,
)
from swarmlet.features.machines.doctor.host.basics import nearest_existing_path, program_search_path
from swarmlet.features.machines.doctor.host.facts import FirewallFacts, KernelFacts
from swarmlet.model.task_addresses import TASK_BRIDGE_PREFIX
from swarmlet.node.config import Config
from swarmlet.node.runtime.podman.networks import BRIDGE_NAME_PATTERN

NET = Path("/proc/sys/net")
SELINUX_MODE = Path("/sys/fs/selinux/enforce")
PROBE_TIMEOUT_S = 20.0
FSYNC_SAMPLES_MAX = 50
FSYNC_TOTAL_S_MAX = 1.0
PAGE_BYTES = 4_096
# See adjtimex(2).
TIME_ERROR = 5
TIMEX_BYTES_MAX = 512
PODMAN_DEFAULT_RANGE = "10.88.0.0/16"
EXAMPLE_SUBNET = "10.88.1.0/24"
NFT = "nft --file -"
IP = "ip -batch -"
FEATURE_PROBES = {
    "bridges": (IP, "link add t0 type bridge\nlink add t1 type veth peer name t2"),
    "NAT": (NFT, f"table ip t {{ {render_redirect_rules(EXAMPLE_SUBNET, 1, 2)} }}"),
    "packet logs": (
        NFT,
        f"table ip t {{ {render_handshake_rules(EXAMPLE_SUBNET, 1, PODMAN_DEFAULT_RANGE, EXAMPLE_SUBNET)} }}",
    ),
    "bridge filters": (NFT, f"table bridge t {{ {render_bridge_redirect(EXAMPLE_SUBNET, '02:00:00:00:00:01')} }}"),
    "socket matches": (NFT, f"table ip t {{ {render_transparent_proxy_rules(EXAMPLE_SUBNET, PODMAN_DEFAULT_RANGE)} }}"),
}
"""For each kernel feature: a program, and input that it accepts only if the kernel has the feature.

The addresses and ports in the rules are placeholders.
"""


def collect_kernel_facts() -> KernelFacts:
    """Test the kernel's networking features, and read its forwarding and conntrack state."""
    for program in (IP, NFT):  # without these programs, every feature would appear to be missing
        if failure := _try_in_namespace(program, ""):
            raise OSError(failure)

    count_file = NET / "netfilter/nf_conntrack_count"
    limit_file = NET / "netfilter/nf_conntrack_max"
    entries_max = int(limit_file.read_text()) if limit_file.exists() else 0
    return KernelFacts(
        {name: _try_in_namespace(program, commands) for name, (program, commands) in FEATURE_PROBES.items()},
        is_forwarding_off=bool(_task_subnets()) and not int((NET / "ipv4/ip_forward").read_text()),
        conntrack_used=int(count_file.read_text()) / entries_max if entries_max else 0.0,
        enforces_selinux=SELINUX_MODE.exists() and SELINUX_MODE.read_text() == "1",
    )


def collect_firewall_facts(config: Config) -> FirewallFacts:
    """Analyze the nftables ruleset for rules that drop task traffic. Raises `NftablesError`.

    Forwarding is checked only once tasks exist, because Podman adds its exceptions with the first container.
    """
    ruleset = Nftables().list_ruleset()
    discovery_port = config.address.port + 2  # where the data plane serves service discovery to tasks
    # The rules are tested with one sample subnet: any that tasks use now, or else the range that they will use.
    subnet = next(iter(_task_subnets()), config.proxy.task_addresses or PODMAN_DEFAULT_RANGE)
    task_range = config.proxy.task_addresses or subnet

    forwarding_fix = ""
    if _task_subnets() and is_forwarding_blocked(ruleset, subnet):
        forwarding_fix = describe_forwarding_fix(ruleset, task_range)
    has_tasks = bool(_task_subnets())
    ipv6_fix = find_ipv6_forwarding_fix(ruleset, subnet) if has_tasks else ""
    input_fix = find_input_fix(ruleset, discovery_port, task_range)
    return FirewallFacts(input_fix, forwarding_fix, ipv6_fix)


def is_clock_synchronised() -> bool:
    """Return whether a time service synchronizes the clock, using a read-only adjtimex(2) call."""
    state: int = ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.create_string_buffer(TIMEX_BYTES_MAX))
    if state < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return state != TIME_ERROR


def measure_fsync_latencies_s(directory: Path) -> list[float]:
    """Measure the latency in seconds of synced appends to a temporary file, imitating the Raft log."""
    latencies_s: list[float] = []
    with tempfile.TemporaryFile(dir=nearest_existing_path(directory), buffering=0) as file:
        while len(latencies_s) < FSYNC_SAMPLES_MAX and sum(latencies_s) < FSYNC_TOTAL_S_MAX:
            page = os.urandom(PAGE_BYTES)
            began = time.monotonic()
            file.write(page)
            os.fdatasync(file.fileno())
            latencies_s.append(time.monotonic() - began)
    return latencies_s


def _task_subnets() -> list[str]:
    """Return the task subnets on this host, derived from their bridges' names: `sw-10-88-1` has 10.88.1.0/24."""
    bridges = (name for _, name in socket.if_nameindex() if BRIDGE_NAME_PATTERN.fullmatch(name))
    return [name.removeprefix(TASK_BRIDGE_PREFIX).replace("-", ".") + ".0/24" for name in bridges]


def _try_in_namespace(program: str, commands: str) -> str:
    """Run `program` with `commands` as input in a new network namespace. Return its error, or "" on success."""
    argv = ["unshare", "--net", *program.split()]
    environment = {"PATH": program_search_path()}
    try:
        completed = subprocess.run(
            argv,
            input=commands + "\n",
            env=environment,
            capture_output=True,
            text=True,
            timeout=PROBE_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(str(error)) from None
    # Keep only the message of the first error line, without its location prefix.
    reason = completed.stderr.partition("\n")[0].rpartition("Error: ")[2].rstrip(".")
    return (reason or f"exit status {completed.returncode}") if completed.returncode else ""
