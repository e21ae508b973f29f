"""Cuts off a leased task's network in the kernel when its lease ends.

The lease guard, a process on the host, kills a task whose lease has expired, but only once it gets CPU time.
When a host resumes after a long pause, the task may run first and acknowledge a write that its successor never sees.
A fence is a firewall rule that drops all packets after a deadline, and so depends on no process.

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
"""Removes the fence. The table is added first, because deleting a missing table is an error."""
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
        """Create the manager.

        The file `record` lists the fenced containers, so that a restarted agent can extend their deadlines while Podman
        is down.
        """
        self._leases = leases
        self._record_file = record
        self._thread = ThreadPoolExecutor(1, "network-fences")
        """A dedicated thread, because it enters containers' network namespaces."""
        self._pending_update: Future[None] | None = None
        self._unfenced_pods: set[str] = set()
        """The pods that are known to have no fence."""
        self._last_logged_problem = ""
        """The last problem logged, to avoid repeating it."""

    def update(self, observations: Iterable[ContainerObservation]) -> None:
        """Set each fence's deadline from its stored lease. Does not block, and does nothing during another update."""
        if self._pending_update is None or self._pending_update.done():
            # Only containers with their own network namespace can be fenced.
            running = [
                container for container in observations if container.running and container.address not in ("", LOOPBACK)
            ]
            self._pending_update = self._thread.submit(self._reconcile, running)

    def close(self) -> None:
        """Cancel pending work and release the thread. The fences stay."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _reconcile(self, running: list[ContainerObservation]) -> None:
        """Install or remove the fence in each affected network namespace. Blocks; runs in the dedicated thread."""
        leases = self._leases.all()

        # Group the containers by network namespace: the members of a pod share one namespace, and so one fence.
        # Containers from the record file are included, since Podman may not have reported them yet.
        containers_by_run = {(container.id, container.pid): container for container in (*self._read_record(), *running)}
        members_by_namespace = defaultdict[str, list[ContainerObservation]](list)
        for container in containers_by_run.values():
            # A pod's member matters even without a lease, because its pod may have a fence that must be removed.
            may_be_fenced = container.pod or container.task in leases
            if may_be_fenced and is_container_process(container.id, container.pid):
                members_by_namespace[container.pod or container.id].append(container)

        leased_containers = []
        for members in members_by_namespace.values():
            leased_containers += [member for member in members if member.task in leases]
        self._write_record(leased_containers)

        # A fence closes at the earliest expiry among its members. A pod without leased members has its fence removed.
        previously_unfenced = self._unfenced_pods
        self._unfenced_pods = set()
        problem = ""
        for namespace, members in members_by_namespace.items():
            expiries = [leases[member.task] for member in members if member.task in leases]
            try:
                # A namespace from which the last update removed the fence need not be entered again to remove it.
                may_have_old_fence = namespace not in previously_unfenced
                if expiries or may_have_old_fence:
                    with container_network_namespace(members[0]):
                        Nftables().run(_render_rules(min(expiries)) if expiries else NO_RULES)
                if not expiries:
                    self._unfenced_pods.add(namespace)
            except FileNotFoundError:
                continue  # the container has exited
            except (OSError, NftablesError) as error:
                # A failure is reported only if the namespace needs a fence. A failed removal is just tried again.
                if expiries:
                    problem = str(error)

        if problem and problem != self._last_logged_problem:
            log.warning("podman.network_fence_unavailable", problem=problem)
        self._last_logged_problem = problem

    def _read_record(self) -> list[ContainerObservation]:
        """Read the fenced containers from the record file, or return none if it is missing or damaged."""
        try:
            return msgspec.json.decode(self._record_file.read_bytes(), type=list[ContainerObservation])
        except (OSError, msgspec.DecodeError):
            return []  # the next observations from Podman replace the record

    def _write_record(self, fenced: Iterable[ContainerObservation]) -> None:
        # Only the identifying fields are stored. A full observation has the environment, which may hold secrets.
        entries = [
            ContainerObservation(container.id, container.task, container.state, pid=container.pid, pod=container.pod)
            for container in fenced
        ]
        with suppress(OSError):  # a full disk must not prevent the update of the deadlines
            replace_file(self._record_file, msgspec.json.encode(entries), 0o600)


def _render_rules(until_s: float) -> str:
    """Render the fence for a lease that the guard enforces at `until_s`, in seconds since boot.

    The fence closes up to two seconds later, so that a task that is killed in time can still close its connections.
    """
    # The rule compares the kernel's wall clock, so the boot time comes from the kernel too (`btime` in /proc/stat).
    # `time.time()` would differ from that clock under a library such as libfaketime.
    booted_at = int(KERNEL_STATISTICS.read_text().partition("\nbtime ")[2].split()[0])
    ends_at = math.ceil(booted_at + until_s + KILL_S)
    return "".join(RULES.format(table=TABLE, hook=hook, ends_at=ends_at) for hook in ("input", "output"))
