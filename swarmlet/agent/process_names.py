"""Gives names to the plain processes of this node, and keeps their hosts files up to date. Decision record 0164.

Rules:
- A task gets a hosts file if it has a name to call when it starts, or if its service names networks, which other stacks
  may join later. Every other task starts as it would without names.
- The files outlive the agent. An agent that has just started leaves them alone until it knows all that is agreed.
- Whoever replaces the host's /etc/hosts takes the mounts over it away. The agent notices that for the tasks that it has
  started itself.
"""

import asyncio
import socket
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from swarmlet._util.waiting import listening, wait_at_most
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.dirty import changed
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.loopback import LOOPBACK_VIPS
from swarmlet.model.objects import Desired, Task
from swarmlet.model.state import ClusterState
from swarmlet.network.loopback.hosts_file import hosts_lines, write_hosts
from swarmlet.network.loopback.plan import LoopbackPlan
from swarmlet.network.loopback.problems import NO_LOOKUPS, listed, missing_ports, missing_walls
from swarmlet.network.routing.feeder import Traffic
from swarmlet.node.config import Config
from swarmlet.node.runtime.interface import ContainerFailed, ContainerSpec, Runtime, check_lacks
from swarmlet.node.runtime.process.names import HOSTS, NO_NAMES, TaskNames, why_no_hosts_file

FOLDER = "hosts"
CHECK_EVERY_S = 5.0
"""For changes of the host's own file."""
TRAFFIC_WITHIN_S = 2.0
"""A node's first caller waits so long for the traffic process, which starts with it."""
SSH_PORT = 22
UNPRIVILEGED_FROM = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")

Addresses = Mapping[str, str]
"""By names."""


class ProcessNames:
    """Does nothing beside any other runtime."""

    def __init__(self, config: Config, runtime: Runtime, traffic: Traffic, consensus: Consensus) -> None:
        self._folder = config.data_dir.absolute() / FOLDER
        self._node, self._traffic, self._consensus = consensus.node_id, traffic, consensus
        self._has_processes = runtime.name == "process"
        self._has_names = self._has_processes and bool(config.proxy.virtual_addresses)
        self._unavailable = unavailable_ports(config) if self._has_names else set()
        self._planned = LoopbackPlan(ClusterState(), self._node)
        self._planned_for: Mapping[ServiceId, object] = {}
        self._planned_at = 0, 0
        """Which state was last compared with the plan, and at which revision."""
        self._lock = asyncio.Lock()
        self._written: dict[ServiceId, tuple[Addresses, int]] = {}
        """What each file has, and the modification time of the host's own that went into it."""
        self._mounted_over: dict[TaskId, int | None] = {}
        """The inode of the host's file when a task started; None where it has no file of ours, or has lost it."""
        self._mount_problem: str | None = None
        """None: nobody has tried yet."""
        self._write_problem = ""
        if self._has_names:
            from swarmlet.node.runtime.process.runtime import ProcessRuntime  # nodes with Podman don't load it

            assert isinstance(runtime, ProcessRuntime)
            runtime.names = self.for_task
            traffic.loopback_vips = lambda: self._plan().vips

    async def run(self) -> None:
        if not self._has_names:
            return
        await self._traffic.certain.wait()
        async with self._lock:
            left = await asyncio.to_thread(lambda: [each.name for each in self._folder.glob("*")])
            self._written = {ServiceId(name): ({}, 0) for name in left} | self._written
        with listening(self._consensus.replica.changed) as woken:
            while True:
                woken.clear()
                try:
                    await self._reconcile()
                    self._write_problem = ""
                except OSError as error:
                    self._write_problem = f"the names of plain processes are out of date: {error}"
                await wait_at_most(woken, CHECK_EVERY_S)

    async def for_task(self, spec: ContainerSpec) -> TaskNames:
        """What a process starts with. Raises `ContainerRuntimeError`."""
        plan = self._plan()
        service, names = plan.services.get(spec.service), plan.names_for(spec.service)
        if service is None or not (names.addresses or service.spec.networks):
            self._mounted_over[spec.task] = None
            return NO_NAMES
        path = self._folder / spec.service
        async with self._lock:
            try:
                inode = await asyncio.to_thread(self._write, {spec.service: self._addresses(spec.service)})
            except OSError as error:
                check_lacks(str(error))
                raise ContainerFailed(f"its hosts file can't be written: {error}") from None
            if self._mount_problem != "":  # a failure may have been one of the moment
                self._mount_problem = await why_no_hosts_file(path)
            self._mounted_over[spec.task] = inode
        if plan.has_callees(spec.service):
            await wait_at_most(self._traffic.has_table, TRAFFIC_WITHIN_S)
        return TaskNames("" if self._mount_problem else str(path), names.environment)

    def problems(self) -> Iterator[str]:
        if not self._has_processes:
            return
        plan, tasks = self._plan(), self._consensus.replica.state.tasks_on(self._node)
        running = [task for task in tasks if task.desired is Desired.RUN and task.service in plan.services]
        here = {task.service for task in running}
        yield from missing_walls(plan, here)
        if self._has_names:
            yield from missing_ports(plan, here, self._traffic.loopback_problems())
            yield from self._missing_files(plan, running)

    def _missing_files(self, plan: LoopbackPlan, running: Collection[Task]) -> Iterator[str]:
        callers = [task for task in running if plan.has_callees(task.service)]
        if self._write_problem:
            yield self._write_problem
        if callers and self._mount_problem:
            yield (
                f"{NO_LOOKUPS} ({self._mount_problem}): allow user and mount namespaces and restart the agent, "
                "or call $NAME_SERVICE_HOST"
            )
        elif without := [task.service for task in callers if self._mounted_over.get(task.id, 0) is None]:
            yield (
                f"tasks of {listed(without)} can't look up services' names, since they started before there were any, "
                f"or {HOSTS} was replaced: swarmlet restart {min(without)}"
            )

    def _plan(self) -> LoopbackPlan:
        state = self._consensus.replica.state
        if self._planned_at != (id(state), state.revision):
            self._planned_at = id(state), state.revision
            if changed(self._planned_for, state.services):
                self._planned_for = dict(state.services)
                self._planned = LoopbackPlan(state, self._node, self._unavailable)
        return self._planned

    def _addresses(self, caller: ServiceId) -> Addresses:
        return self._plan().names_for(caller).addresses

    async def _reconcile(self) -> None:
        """Raises `OSError`."""
        async with self._lock:
            tasks = {task.id: task.service for task in self._consensus.replica.state.tasks_on(self._node)}
            self._mounted_over = {id_: inode for id_, inode in self._mounted_over.items() if id_ in tasks}
            if not self._written:
                return
            gone = self._written.keys() - tasks.values()
            wanted = {service: self._addresses(service) for service in self._written.keys() - gone}
            inode = await asyncio.to_thread(self._write, wanted, gone)
            self._mounted_over = {id_: old if old == inode else None for id_, old in self._mounted_over.items()}

    def _write(self, wanted: Mapping[ServiceId, Addresses], gone: Collection[ServiceId] = ()) -> int:
        """Returns the inode of the host's own file, 0 where it has none. Blocks. Raises `OSError`."""
        own = HOSTS.stat() if HOSTS.exists() else None
        for service, addresses in wanted.items():
            content = addresses, own.st_mtime_ns if own else -1
            if self._written.get(service) != content:
                write_hosts(self._folder / service, hosts_lines(addresses, HOSTS.read_bytes() if own else b""))
                self._written[service] = content
        for service in gone:
            (self._folder / service).unlink(missing_ok=True)
            self._written.pop(service, None)
        return own.st_ino if own else 0


def unavailable_ports(config: Config) -> set[int]:
    """Those that this user may not have, and those without which the agent or sshd could not start again."""
    own = {SSH_PORT, config.api.listen.port, *range(config.address.port, config.address.port + 4)}
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((str(LOOPBACK_VIPS[0]), 1))
        except PermissionError:
            return own | set(range(int(UNPRIVILEGED_FROM.read_text()) if UNPRIVILEGED_FROM.exists() else 1024))
        except OSError:
            return own  # somebody has port 1: the kernel looks at that only after the permission
    return own
