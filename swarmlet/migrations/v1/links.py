"""Remove the kernel's remains of version 1's direct links between tasks (`proxy.direct`).

Even with the setting turned off again, that version keeps an `unreachable` route for the range of task IPs. The present
agent would take it for a network of the host, and give its tasks no addresses in that range.
"""

from swarmlet._util.iproute import query_iproute, run_iproute_batch
from swarmlet._util.nftables import Nftables
from swarmlet.dataplane.host.host_networks import ROUTES

FIRST_METRIC = 537_900_000
"""The metric of an agent's routes is this plus its port."""
ROUTE_PROTOCOL = 83
DEVICE_PREFIXES = ("swvx", "swwg", "sw-probe")
TABLE_SUFFIXES = ("_direct", "_direct_in", "_links")


def remove_links(agent_port: int) -> None:
    """Remove one agent's devices, nftables tables and routes, after its old data plane has stopped repairing them.

    Raises `OSError` or `NftablesError`.
    """
    metric = FIRST_METRIC + agent_port
    if f"\t{metric}\t" not in ROUTES.read_text():
        return

    own_devices = {f"{prefix}{agent_port}" for prefix in DEVICE_PREFIXES}
    devices = own_devices.intersection(device["ifname"] for device in query_iproute("ip", "link show"))
    # The devices go before the rules that restrict what arrives through them.
    run_iproute_batch("ip", [f"link delete {device}" for device in devices])

    # The tables are named after the DNS port. Adding one first makes its deletion succeed if it is missing.
    tables = [f"ip swarmlet_{agent_port + 2}{suffix}" for suffix in TABLE_SUFFIXES]
    Nftables().run("".join(f"add table {table}\ndelete table {table}\n" for table in tables))

    # The routes go last, because they show that something is left.
    run_iproute_batch("ip -4", [f"route flush table all proto {ROUTE_PROTOCOL} metric {metric}"])
