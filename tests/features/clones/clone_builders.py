"""Builders that clone a stack in a fake cluster, and deploy other services to the clone."""

from typing import Any

from swarmlet.cluster.pki.vault import Vault
from swarmlet.compose import ComposeInputs, ComposeSource, parse_stack
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.following import plan_updates
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.clones.stack_copies import SourceCluster, StackCopier
from swarmlet.features.deployments.plan.release import isolate_if_clone
from swarmlet.model.clones import CloneStep
from swarmlet.model.ids import StackName
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.transaction import build_write
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.workloads.controllers.controllers_builders import FakeCluster

ROUNDS_MAX = 5


def parse_compose(stack: str, compose: str) -> StackSpec:
    return parse_stack(stack, ComposeInputs((ComposeSource("compose.yaml", compose),))).spec


def create_clone(
    cluster: FakeCluster, name: str = "copy", domain: str = "", parent: str = "shop", **fields: Any
) -> None:
    """Commit a clone whose data has been copied."""
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now)
    planned = plan_clone(inputs, StackName(parent), CloneRequest(name=name, **fields), "ada", domain=domain)
    copier = StackCopier(inputs, Vault(), None, AdmissionContext(is_copy=True))
    copy = copier.build_copy(SourceCluster(inputs.state, Vault()), planned)
    assert planned.clone is not None
    record = planned.clone.model_copy(update={"step": CloneStep.CREATED})
    assert cluster.commit(copy.merge(build_write(record, None)))


def deploy_to_clone(cluster: FakeCluster, spec: StackSpec) -> None:
    cluster.deploy(isolate_if_clone(cluster.state, Vault(), spec)[0])


def follow_parents(cluster: FakeCluster) -> list[str]:
    """Run the leader's duty until it writes nothing more, and return its problems."""
    for _ in range(ROUNDS_MAX):
        updates = plan_updates(ReconcileInput(cluster.state, cluster.observed, cluster.now), Vault(), None)
        transactions = [update.transaction for update in updates if update.transaction.operations]
        if not transactions:
            return [update.problem for update in updates if update.problem]
        for transaction in transactions:
            assert cluster.commit(transaction)
    raise AssertionError("the clones do not settle")


def list_specs(cluster: FakeCluster, stack: str = "copy") -> dict[str, ServiceSpec]:
    return {service.spec.name: service.spec for service in list_services(cluster.state, StackName(stack))}
