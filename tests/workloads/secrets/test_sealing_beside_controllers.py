"""What was stored in clear is sealed while the leader's controllers go on writing."""

import pytest

from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.identity import NodeIdentity, NodeRole, Trust, TrustStage
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.transaction import write
from swarmlet.workloads.secrets.keeper import SEALED_AT_ONCE, sealed_afterwards
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack

IN_CLEAR = [{"environment": {"WORD": "hush"}}, {"files": [{"target": "/word", "content_base64": "aHVzaA=="}]}]


@pytest.mark.parametrize("fields", IN_CLEAR, ids=["environment", "files"])
def test_sealing_comes_to_an_end_and_replaces_no_task(fields: dict[str, object]) -> None:
    cluster, key, template = FakeCluster(), NodeKey.generate(), TaskTemplate(image="web:1", **fields)
    cluster.add_node("n1")
    cluster.settle()
    job = a_service("job", 1, template).model_copy(update={"job": JobPolicy()})
    cluster.deploy(a_stack(job, *(a_service(f"app{each}", 1, template) for each in range(SEALED_AT_ONCE + 1))))
    cluster.settle()
    before = {id_: each.value.desired for id_, each in cluster.state.tasks.items()}
    own = NodeIdentity(node="n1", name="n1", role=NodeRole.VOTER, keys=key.public)
    assert cluster.commit(write(Trust(stage=TrustStage.CERTIFICATES), None).plus(write(own, None)))
    vault = Vault(lambda: None, key)

    for _ in range(10):
        if change := sealed_afterwards(cluster.state, vault, 0):
            assert cluster.commit(change)
        cluster.settle()

    assert sealed_afterwards(cluster.state, vault, 0) is None
    assert all(each.value.template != template for each in cluster.state.tasks.values())
    assert {id_: each.value.desired for id_, each in cluster.state.tasks.items()} == before
