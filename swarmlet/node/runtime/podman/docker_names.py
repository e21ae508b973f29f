"""Docker's containers find their name server at 127.0.0.11, and people's configurations name it, as nginx's `resolver`
does: what is asked there goes to the node's name server here.

Rules:
- The kernel does it, in the container's own network, from shortly after the start of each run. Nothing runs for it.
- Packets with loopback addresses leave a container for that alone, and none that come from outside are let in.
- Where it can't be done a container lacks this address and nothing else.
"""

import ctypes
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import structlog

from swarmlet._util.nftables import CannotProgram, Nftables
from swarmlet.model.ids import is_ip_address
from swarmlet.node.runtime.podman.ledger import Observation
from swarmlet.node.runtime.processes import is_process_of

CLONE_NEWNET = 0x40000000
"""linux/sched.h"""
LOOPBACK_LEAVES = Path("/proc/sys/net/ipv4/conf/all/route_localnet")
"""Of the network that the reading thread is in."""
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

log = structlog.get_logger()


class DockerNames:
    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "docker-names")
        """Nobody else uses it: it goes into containers' networks."""
        self._problem = ""
        """Told already."""

    def began(self, seen: Observation) -> None:
        """A container's run. Returns at once."""
        if is_ip_address(seen.name_server):
            self._thread.submit(self._lead, seen)

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _lead(self, seen: Observation) -> None:
        try:
            with network_of(seen):
                Nftables().run(RULES.format(name_server=seen.name_server))
                LOOPBACK_LEAVES.write_text("1")
        except FileNotFoundError:
            return  # it has ended
        except (OSError, CannotProgram) as error:
            if str(error) != self._problem:
                log.warning("podman.docker_names_missing", problem=str(error))
            self._problem = str(error)


@contextmanager
def network_of(seen: Observation) -> Iterator[None]:
    """Takes this thread into it, and back. Raises `OSError`, and `FileNotFoundError` where it has ended."""
    with Path("/proc/thread-self/ns/net").open() as own, Path(f"/proc/{seen.pid}/ns/net").open() as theirs:
        if not is_process_of(seen.id, seen.pid):
            raise FileNotFoundError
        enter_network(theirs.fileno())
        try:
            yield
        finally:
            enter_network(own.fileno())


def enter_network(network: int) -> None:
    """By the namespace's descriptor. Python has `os.setns` from 3.12 on."""
    if ctypes.CDLL(None, use_errno=True).setns(network, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"setns: {os.strerror(ctypes.get_errno())}")
