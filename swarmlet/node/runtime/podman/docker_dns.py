"""Redirect Docker's embedded DNS address, 127.0.0.11, to the node's DNS server.

Existing configurations, such as nginx's `resolver`, often hard-code that address.

- nftables rules in the container's network namespace do this from before its program runs. No process is needed.
- Only these DNS packets leave a container with loopback addresses, and none are accepted from outside.
- If the rules cannot be installed, the container only loses this address.
"""

import asyncio
import ctypes
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import structlog

from swarmlet._util.nftables import Nftables, NftablesError
from swarmlet.model.ids import is_ip_address
from swarmlet.node.runtime.interface import ContainerId
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from swarmlet.node.runtime.processes import is_container_process

CLONE_NEWNET = 0x40000000
"""The flag of setns(2) for a network namespace, from linux/sched.h."""
ROUTE_LOCALNET = Path("/proc/sys/net/ipv4/conf/all/route_localnet")
"""The sysctl that lets packets with loopback addresses be routed, in the calling thread's network namespace."""
# `add` and `delete` remove any earlier table, without failing if there is none.
# `asked` changes the destination of DNS queries for 127.0.0.11 to the node's DNS server.
# `sent` replaces their loopback source address with the container's, so that the server can reply.
# `strangers` drops outside packets for loopback addresses, which `ROUTE_LOCALNET` would otherwise let in.
RULES = """\
add table ip swarmlet_names
delete table ip swarmlet_names
table ip swarmlet_names {{
  chain asked {{
    type nat hook output priority -100;
    ip daddr 127.0.0.11 meta l4proto {{ tcp, udp }} th dport 53 dnat to {name_server}
  }}
  chain sent {{
    type nat hook postrouting priority 100;
    ip saddr 127.0.0.0/8 ip daddr {name_server} masquerade
  }}
  chain strangers {{
    type filter hook prerouting priority -300;
    iifname != "lo" ip daddr 127.0.0.0/8 drop
  }}
}}
"""
"""Rules that send DNS queries for 127.0.0.11 to the node's DNS server, and drop outside packets for loopback."""

log = structlog.get_logger()


class DockerDnsRedirect:
    """Installer of the rules that redirect 127.0.0.11 to the node's DNS server in each container."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "docker-names")
        """A dedicated thread, because it enters containers' network namespaces."""
        self._last_logged_problem = ""
        """The last problem logged, to avoid repeating it."""
        self._prepared_pids: dict[ContainerId, int] = {}
        """The main process of the run that `prepare` has last seen, by container."""

    async def prepare(self, observation: ContainerObservation) -> None:
        """Install the redirect for a container whose program is about to start."""
        if is_ip_address(observation.name_server):
            await asyncio.wrap_future(self._thread.submit(self._install_rules, observation))
            self._prepared_pids[observation.id] = observation.pid

    def on_container_started(self, observation: ContainerObservation) -> None:
        """Install the redirect for a run that was not prepared, as after `podman restart`. Does not block."""
        is_prepared = self._prepared_pids.pop(observation.id, None) == observation.pid
        if is_ip_address(observation.name_server) and not is_prepared:
            self._thread.submit(self._install_rules, observation)

    def forget(self, container_id: ContainerId) -> None:
        """Forget a container that is being removed."""
        self._prepared_pids.pop(container_id, None)

    def close(self) -> None:
        """Cancel pending work and release the thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _install_rules(self, observation: ContainerObservation) -> None:
        """Install the redirect in one container. Blocks; runs in the dedicated thread."""
        try:
            with container_network_namespace(observation):
                Nftables().run(RULES.format(name_server=observation.name_server))
                ROUTE_LOCALNET.write_text("1")
        except FileNotFoundError:
            return  # the container has exited
        except (OSError, NftablesError) as error:
            if str(error) != self._last_logged_problem:
                log.warning("podman.embedded_dns_unavailable", problem=str(error))
            self._last_logged_problem = str(error)


@contextmanager
def container_network_namespace(observation: ContainerObservation) -> Iterator[None]:
    """Run the calling thread in a container's network namespace.

    Raises `OSError`; `FileNotFoundError` means that the container has exited.
    """
    with (
        Path("/proc/thread-self/ns/net").open() as own_namespace,
        Path(f"/proc/{observation.pid}/ns/net").open() as container_namespace,
    ):
        # The container may have exited and its pid been reused. Check this only after opening the namespace.
        if not is_container_process(observation.id, observation.pid):
            raise FileNotFoundError
        enter_network_namespace(container_namespace.fileno())
        try:
            yield
        finally:
            enter_network_namespace(own_namespace.fileno())


def enter_network_namespace(network: int) -> None:
    """Move this thread into a network namespace, given its descriptor. `os.setns` needs Python 3.12."""
    if ctypes.CDLL(None, use_errno=True).setns(network, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"setns: {os.strerror(ctypes.get_errno())}")
