"""`swarmlet doctor` on an operator's workstation. Faulty hosts are tested in `tests/system`."""

import pytest

from lab.cluster import cluster
from swarmlet.node.config.planned import default_config_path

pytestmark = pytest.mark.cluster


@pytest.mark.skipif(default_config_path().exists(), reason="this machine is a node")
def test_client_only_machine_skips_the_node_checks() -> None:
    with cluster(1, "process") as lab:
        lab.start()

        output = lab.agents[0].cli("doctor").stdout

    assert "swarmlet doctor host" in output and "1 of 1 alive" in output and "podman" not in output
