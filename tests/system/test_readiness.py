"""The test that ends `swarmlet machine init` and `add`, on hosts with real Podman."""

import pytest

from lab.cluster import Cluster
from lab.workspace import run
from swarmlet.api.common_endpoints import LIST_STACKS, LIST_TASKS
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.commands.provisioning.readiness import STACK, check_readiness

pytestmark = pytest.mark.full
NO_DNS = "table inet test { chain wall { type filter hook prerouting priority -300; th dport 53 drop; }; }"


@pytest.fixture
def client(three_hosts: Cluster) -> ApiClient:
    return ApiClient(f"unix://{three_hosts.agents[0].socket}")


@pytest.mark.cluster
def test_working_nodes_are_ready_and_the_stack_of_a_killed_run_is_removed(
    three_hosts: Cluster, client: ApiClient
) -> None:
    three_hosts.deploy(STACK, "services: {left: {image: localhost/missing}}")

    assert check_readiness(client, {"node2", "node3"}) == {}

    assert client.call(LIST_STACKS) == [] and client.call(LIST_TASKS) == []


def test_node_whose_containers_resolve_no_name_is_not_ready(three_hosts: Cluster, client: ApiClient) -> None:
    host = three_hosts.hosts[1]
    run(*host.enter(), "nft", NO_DNS)
    try:
        with pytest.raises(ActionFailed, match=r"\Anode2: a container there cannot reach a service on node.*8422"):
            check_readiness(client, {"node2"})
    finally:
        run(*host.enter(), "nft", "delete table inet test")

    assert client.call(LIST_STACKS) == []


def test_node_is_not_tested_if_a_policy_refuses_the_containers(three_hosts: Cluster, client: ApiClient) -> None:
    three_hosts.agents[0].cli("policy", "set", "--registry", "registry.example.org")

    assert "the cluster refused" in check_readiness(client, {"node2"})["node2"]
