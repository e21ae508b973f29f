"""Cuts off a leased task's network in the kernel when its lease ends.

The guard must be scheduled before it can kill a task. When a host resumes after a long pause, the task may run first
and acknowledge a write that its successor never sees. A rule that compares the time needs no process.

- The rule is in the container's network namespace, so it ends with the container and no firewall reload affects it.
- It holds an absolute time, so an agent that is paused while writing it cannot prolong the lease.
- The members of a pod share one fence, which is lifted when none of them runs under a lease.
- Tasks on the host's network, and those of an agent without root, have only the guard.
"""

import math
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from swarmlet._util.nftables import Nftables, NftablesError
from swarmlet.model.exclusive import KILL_S
from swarmlet.node.runtime.interface import LOOPBACK
from swarmlet.node.runtime.lease_files import LeaseFiles, replace_file
from swarmlet.node.runtime.podman.docker_dns import container_network_namespace
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from swarmlet.node.runtime.processes import is_container_process

KERNEL_STATISTICS = Path("/proc/stat")
TABLE = "inet swarmlet_lease"
NO_RULES = f"add table {TABLE}\ndelete table {TABLE}"
RULES = """\
add table {table}
add chain {table} {hook} {{ type filter hook {hook} priority -300; }}
flush chain {table} {hook}
add rule {table} {hook} meta time >= {ends_at} drop
"""

log = structlog.get_logger()


class NetworkFences:
    """Keeps an nftables rule in each leased container that drops all packets once its lease has ended."""

    def __init__(self, leases: LeaseFiles, record: Path) -> None:
        """`record` lists the fenced containers, so that the next agent can move their fences while Podman is down."""
        self._leases = leases
        self._record = record
        self._thread = ThreadPoolExecutor(1, "network-fences")
        """A dedicated thread, because it enters containers' network namespaces."""
        self._update: Future[None] | None = None
        self._unfenced_pods: set[str] = set()
        """The pods that are known to have no fence."""
        self._problem = ""
        """The last problem logged, to avoid repeating it."""

    def update(self, observations: Iterable[ContainerObservation]) -> None:
        """Set each fence's deadline from its stored lease. Does not block, and does nothing during another update."""
        if self._update is None or self._update.done():
            running = [
                container for container in observations if container.running and container.address not in ("", LOOPBACK)
            ]
            self._update = self._thread.submit(self._reconcile, running)

    def close(self) -> None:
        """Cancel pending work and release the thread. The fences stay."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _reconcile(self, running: list[ContainerObservation]) -> None:
        leases = self._leases.all()

        # The members of a pod share one network namespace, and so one fence.
        runs = {(container.id, container.pid): container for container in (*self._read_record(), *running)}
        namespaces = defaultdict[str, list[ContainerObservation]](list)
        for container in runs.values():
            if (container.pod or container.task in leases) and is_container_process(container.id, container.pid):
                namespaces[container.pod or container.id].append(container)

        leased_containers = []
        for members in namespaces.values():
            leased_containers += [member for member in members if member.task in leases]
        self._write_record(leased_containers)

        previously_unfenced = self._unfenced_pods
        self._unfenced_pods = set()
        problem = ""
        for name, members in namespaces.items():
            expiries = [leases[member.task] for member in members if member.task in leases]
            try:
                if expiries or name not in previously_unfenced:
                    with container_network_namespace(members[0]):
                        Nftables().run(_render_rules(min(expiries)) if expiries else NO_RULES)
                if not expiries:
                    self._unfenced_pods.add(name)
            except FileNotFoundError:
                continue  # the container has exited
            except (OSError, NftablesError) as error:
                if expiries:
                    problem = str(error)

        if problem and problem != self._problem:
            log.warning("podman.network_fence_unavailable", problem=problem)
        self._problem = problem

    def _read_record(self) -> list[ContainerObservation]:
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=list[ContainerObservation])
        except (OSError, msgspec.DecodeError):
            return []  # the next observations from Podman replace the record

    def _write_record(self, fenced: Iterable[ContainerObservation]) -> None:
        # Without the environment, which may hold secrets.
        entries = [
            ContainerObservation(container.id, container.task, container.state, pid=container.pid, pod=container.pod)
            for container in fenced
        ]
        with suppress(OSError):  # a full disk must not keep the fences from moving
            replace_file(self._record, msgspec.json.encode(entries), 0o600)


def _render_rules(until_s: float) -> str:
    """Render the fence for a lease that the guard enforces at `until_s`, in seconds since boot.

    The fence closes up to two seconds later, so that a task that is killed in time can still close its connections.
    """
    # The rule uses the kernel's wall clock, which differs from `time.time()` under a library such as libfaketime.
    booted_at = int(KERNEL_STATISTICS.read_text().partition("\nbtime ")[2].split()[0])
    ends_at = math.ceil(booted_at + until_s + KILL_S)
    return "".join(RULES.format(table=TABLE, hook=hook, ends_at=ends_at) for hook in ("input", "output"))
