"""The diagnosis in the error of a failed deployment, from a real agent's API."""

import asyncio
from pathlib import Path

import pytest

from swarmlet.cli.convergence import NotConverged
from swarmlet.client import ApiClient
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.model.ids import ServiceId
from swarmlet.model.observed import ServiceProblem, UnplaceableTasks
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.spec import Resources
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from tests.api.api_builders import TOKEN, a_single_node_agent, an_api
from tests.features.deployments.deployment_builders import service
from tests.workloads.controllers.controllers_builders import a_stack

WORKER = ServiceId("web.worker")


def fail_deployment(client: ApiClient, changed_name: str) -> None:
    with diagnose_on_failure(client, "web", changed_names=[changed_name]):
        raise NotConverged("deployment 2 has failed", "")


@pytest.mark.parametrize(("changed_name", "is_diagnosed"), [("worker", True), ("app", False)])
async def test_fault_of_an_unchanged_service_is_not_given_as_the_cause(
    tmp_path: Path, changed_name: str, is_diagnosed: bool
) -> None:
    waiting = UnplaceableTasks(count=1, reason="placement-constraints", reservations=Resources())
    problem = ServiceProblem(service=WORKER, message="no node can run 1 of 1 tasks", unplaceable=(waiting,))
    stack = a_stack(service("app:1"), service("worker:1"))
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.submit(build_deploy(agent.consensus.replica.state, stack, 1.0))
        agent.membership.set_feature_level(SUPPORTED_LEVEL)
        agent.membership.publish_problem(WORKER, problem)

        with pytest.raises(NotConverged) as failure:
            await asyncio.to_thread(fail_deployment, ApiClient(f"127.0.0.1:{api.port}", TOKEN), changed_name)

    assert (WORKER in failure.value.remedy) == is_diagnosed
