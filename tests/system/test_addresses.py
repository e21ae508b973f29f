"""A host that gets another address while its agent runs, as with a new DHCP lease."""

import pytest

from lab.cluster import Agent, cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run

pytestmark = pytest.mark.full


def give_addresses(agent: Agent, *addresses: str) -> None:
    host = agent.host
    assert isinstance(host, NamespaceHost)
    inside = ("ip", "-n", host.namespace)
    run(*inside, "addr", "flush", "dev", "eth0")
    for address in addresses:
        run(*inside, "addr", "add", f"{address}/24", "dev", "eth0")
    run(*inside, "route", "replace", "default", "via", f"{addresses[0].rpartition('.')[0]}.254")


def test_node_is_reachable_after_its_address_changes_and_changes_back() -> None:
    with cluster(3, "linked") as made:
        made.start("--set", "address=0.0.0.0:8421")
        asked, moved, third = made.agents
        home, new = moved.host.address, moved.host.address.rpartition(".")[0] + ".77"

        def is_found_at(address: str) -> None:
            known = f"{address}:8421"
            eventually("the others know", lambda: asked.get(f"/v1/nodes/{moved.name}")["address"] == known)
            made.wait_formed()
            moved.request("PUT", "/v1/kv/from", {"value": address})
            eventually("all have what it says", lambda: address in str(third.get("/v1/kv/from")))

        give_addresses(moved, new)
        is_found_at(new)

        give_addresses(moved, new, home)
        is_found_at(home)
