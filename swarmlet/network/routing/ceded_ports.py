"""The ports that this node leaves to other programs, such as the host's own nginx on port 80.

The data plane retries a busy port every second, so it would take the port while that program restarts. A port is
therefore ceded once another program is seen to listen on it, and stays so across reboots. A free port does not show
that the program is gone for good. Only a deploy of a stack that uses the port, at a time when it is free, reclaims it.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path

import structlog
from msgspec import MsgspecError, json

from swarmlet._util.atomic_file import write_atomically
from swarmlet.dataplane.protocol.table import TCP, UDP, PublishedAddress
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.listeners import UDP_TABLES, UDP_UNCONNECTED, listening_sockets, read_proc_listeners

FILE_NAME = "ceded-ports.json"

log = structlog.get_logger()


class CededPorts:
    """The published and ingress ports on which this node's data plane must not listen."""

    def __init__(self, directory: Path, node: NodeId, proxy_uid: int) -> None:
        """`directory` is the node's data directory, and `proxy_uid` the user that the data plane runs as."""
        self._file = directory / FILE_NAME
        self._node = node
        self._proxy_uid = proxy_uid
        self.ports = frozenset[PublishedAddress]()
        self._deployed_revisions: dict[PublishedAddress, int] = {}
        """For each ceded port, the store revision of the last deploy that has been considered."""

    async def load(self) -> None:
        """Read the ports that were ceded before the agent started."""
        try:
            content = await asyncio.to_thread(self._file.read_bytes)
            self.ports = json.decode(content, type=frozenset[PublishedAddress])
        except FileNotFoundError:
            pass
        except (OSError, MsgspecError) as error:
            log.warning("ceded_ports_unreadable", error=str(error))

    async def update(
        self, state: ClusterState, failing_ports: Collection[PublishedAddress], ingress_ports: Collection[int]
    ) -> bool:
        """Cede the failing ports that other programs use, reclaim others, and return whether `ports` has changed.

        `state` must be up to date, or an old deploy would count as a new one.
        """
        ports = set()
        undecided_ports = []
        deployed_revisions = {}
        for port in self.ports.union(failing_ports):
            revision = _find_deployed_revision(state, port, ingress_ports)
            if revision is None:
                continue  # no service needs the port
            deployed_revisions[port] = revision
            if port in self.ports and revision <= self._deployed_revisions.get(port, revision):
                ports.add(port)
            elif not any(port.port in task.template.host_ports for task in state.tasks_on(self._node)):
                undecided_ports.append(port)  # a task on the host's network is no other program
        self._deployed_revisions = deployed_revisions

        if undecided_ports:
            foreign_ports = await asyncio.to_thread(self._list_foreign_ports)
            ports.update(port for port in undecided_ports if (port.port, port.protocol) in foreign_ports)
        if ports == self.ports:
            return False

        self.ports = frozenset(ports)
        log.info("ceded_ports_changed", ports=sorted(map(str, ports)))
        try:
            await asyncio.to_thread(write_atomically, self._file, json.encode(sorted(ports)))
        except OSError as error:
            log.warning("ceded_ports_not_saved", error=str(error))
        return True

    def _list_foreign_ports(self) -> set[tuple[int, str]]:
        """Return the number and protocol of each port on which anything but a data plane listens. Blocks."""
        listeners_by_protocol = {TCP: listening_sockets(), UDP: list(read_proc_listeners(UDP_TABLES, UDP_UNCONNECTED))}
        ports: set[tuple[int, str]] = set()
        for protocol, listeners in listeners_by_protocol.items():
            ports.update((listener.port, protocol) for listener in listeners if listener.uid != self._proxy_uid)
        return ports


def _find_deployed_revision(state: ClusterState, port: PublishedAddress, ingress_ports: Collection[int]) -> int | None:
    """Return the store revision of the last deploy of any stack that uses a port, or None if no stack does."""
    is_ingress_port = port.protocol == TCP and port.port in ingress_ports
    stacks = set()
    for stored in state.services.values():
        spec = stored.value.spec
        is_published = any(published.published == port.port for published in spec.template.published_ports)
        if is_published or (is_ingress_port and spec.served_routes):
            stacks.add(stored.value.stack)
    return max(map(state.last_deploy_revision, stacks), default=None)
