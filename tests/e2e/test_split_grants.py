"""New nodes whose candidates have split the grants. They need the loopback addresses for themselves."""

from contextlib import ExitStack

import pytest

from lab.cluster import cluster
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.node.config import Config


@pytest.mark.parametrize("holders", [(0, 1, 1), (2, 1, 2)])
def test_candidates_that_have_split_the_grants_form_one_cluster(holders: tuple[int, ...]) -> None:
    """`holders`: who has each node's grant, in the order of their ids."""
    with cluster(3, "process", shared_key=True) as made:
        name = Config.model_fields["cluster"].default
        with ExitStack() as stack:
            opened = [
                stack.enter_context(DataDirectory.open(each.data_directory, name, each.name)) for each in made.agents
            ]
            opened.sort(key=lambda data: data.node_id)
            for data, holder in zip(opened, holders, strict=True):
                data.grant(opened[holder].node_id)

        made.start()

        assert sum("cluster_bootstrapped" in each.log_file.read_text() for each in made.agents) == 1
