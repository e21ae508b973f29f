"""Rollouts over HTTP: history, pause, resume, rollback and a service's rollout status."""

import asyncio
import json
from collections.abc import Iterable
from pathlib import Path

from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema import Listing
from swarmlet.api.schema.services import RevisionView, ServiceView
from swarmlet.api.schema.stacks import DeployReply
from swarmlet.api.service_views import revision_views
from swarmlet.features.stacks.commands.explanations import format_rollout_explanation
from swarmlet.main.cli import app
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Address, Health, Liveness, NodeFacts, ObservedNode, ObservedState, Phase, TaskStatus
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.workloads.controllers import ReconcileInput, reconcile
from tests.api.api_builders import NODE, a_single_node_agent, an_api, cli_environment

YAML = {"Content-Type": "application/yaml"}


async def deploy(client: TestClient, image: str) -> DeployReply:  # type: ignore[type-arg]
    text = f"services: {{web: {{image: '{image}'}}}}"
    reply = await client.put("/v1/stacks/shop", data=text, headers=YAML)
    return DeployReply.model_validate(await reply.json())


async def the_leader_looks(agent: AgentContext, observed: ObservedState | None = None) -> bool:
    outcome = reconcile(ReconcileInput(agent.consensus.replica.state, observed or ObservedState(), 1_000.0))
    for transaction in outcome.transactions:
        assert (await agent.consensus.submit(transaction)).succeeded
    return bool(outcome.transactions)


async def all_is_rolled_out(agent: AgentContext) -> None:
    """Reconcile until nothing changes, on a node whose tasks become ready immediately."""
    while await the_leader_looks(agent, _a_node_with(agent.consensus.replica.state.tasks_on(NODE))):
        pass


def _a_node_with(tasks: Iterable[Task]) -> ObservedState:
    statuses = {
        task.id: TaskStatus(
            task=task.id,
            service=task.service,
            revision=task.revision,
            phase=Phase.RUNNING if task.desired is DesiredTaskState.RUN else Phase.STOPPED,
            health=Health.HEALTHY,
            changed_at=0.0,
        )
        for task in tasks
    }
    facts = NodeFacts(name="node1", version="0", runtime="fake", cpus=4, memory_bytes=2**30)
    node = ObservedNode(NODE, "node1", Address("127.0.0.1", 1), Liveness.ALIVE, facts, statuses, level=SUPPORTED_LEVEL)
    return ObservedState({NODE: node})


async def the_service(client: TestClient) -> ServiceView:  # type: ignore[type-arg]
    return ServiceView.model_validate(await (await client.get("/v1/services/shop.web")).json())


async def test_history_lists_revisions_and_a_rollback_adds_one(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        for image in ("web:1", "web:2"):
            await deploy(client, image)
            await all_is_rolled_out(agent)
        reply = await client.post("/v1/stacks/shop/rollback", json={"service": "web", "to": 1})
        assert reply.status == 200
        await all_is_rolled_out(agent)

        answer = await (await client.get("/v1/services/shop.web/history")).json()
        service = await the_service(client)

    history = Listing[RevisionView].model_validate(answer).items
    assert [(revision.number, revision.image, revision.outcome, revision.current) for revision in history] == [
        (3, "web:1", "healthy", True),
        (2, "web:2", "healthy", False),
        (1, "web:1", "healthy", False),
    ]
    assert history[0].reason == "back to revision 1: requested"
    assert service.rollout is not None
    assert (service.rollout.rollback, service.rollout.reverts) == (True, history[1].revision)


async def test_history_hides_changed_values_from_viewers(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        for number in (1, 2):
            text = f"services: {{web: {{image: 'web:{number}', environment: {{DSN: hunter{number}}}}}}}"
            await client.put("/v1/stacks/shop", data=text, headers=YAML)
            await all_is_rolled_out(agent)

        def changes_for(role: AccessRole) -> dict[str, tuple[str | None, str | None]]:
            principal = Principal("ada", (AccessGrant(role=role, stacks=("shop",)),), find_withheld=withhold_no_stack)
            newest, _ = revision_views(agent.consensus.replica.state, agent.vault, ServiceId("shop.web"), principal)
            return {change.key: (change.before, change.after) for change in newest.changes}

        assert changes_for(AccessRole.DEPLOYER)["environment.DSN"] == ("hunter1", "hunter2")
        assert changes_for(AccessRole.VIEWER) == {"image": ("web:1", "web:2"), "environment.DSN": ("(hidden)",) * 2}


async def test_a_rollout_is_paused_and_resumed(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        reply = await client.put(
            "/v1/stacks/shop", data="services: {web: {image: 'web:1'}}", headers=YAML
        )  # no node is there to run it
        deployed = DeployReply.model_validate(await reply.json())
        assert (await the_service(client)).rollout is None
        await the_leader_looks(agent)

        assert (await client.post("/v1/services/shop.web/rollout", json={"action": "pause"})).status == 200
        paused = (await the_service(client)).rollout
        again = await client.post("/v1/services/shop.web/rollout", json={"action": "pause"})
        why = (await again.json())["detail"]
        assert (await client.post("/v1/services/shop.web/rollout", json={"action": "resume"})).status == 200
        resumed = (await the_service(client)).rollout

    assert paused is not None and resumed is not None
    assert deployed.revisions == {"shop.web": paused.revision}
    assert (paused.state, paused.awaits_resume, paused.reason) == ("paused", True, "by hand")
    assert again.status == 422
    assert "has no rollout to pause" in why
    assert (resumed.state, resumed.awaits_resume) == ("running", False)


async def test_missing_service_revision_or_rollout_is_reported(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        unknown = await client.get("/v1/services/shop.web/history")
        await deploy(client, "web:1")
        await the_leader_looks(agent)
        nothing = await client.post("/v1/stacks/shop/rollback", json={"service": "web"})
        number = await client.post("/v1/stacks/shop/rollback", json={"service": "web", "to": 7})
        abort = await client.post("/v1/services/shop.web/rollout", json={"action": "abort"})

        assert unknown.status == 404
        assert (nothing.status, number.status, abort.status) == (409, 404, 422)
        assert "no healthy deployment with another web" in (await nothing.json())["detail"]
        assert "no deployment 7 in its history; available: 1" in (await number.json())["detail"]


async def test_history_names_the_changed_fields(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        for cpus in (1, 0.5):
            text = f"services: {{web: {{image: web, cpus: {cpus}, environment: [SAME=1, MODE=hush{cpus}]}}}}"
            await client.put("/v1/stacks/shop", data=text, headers=YAML)
            await all_is_rolled_out(agent)

        history = await (await client.get("/v1/services/shop.web/history")).json()
        task = await asyncio.to_thread(CliRunner().invoke, app, "inspect shop.web.1", env=cli_environment(client))

    second, first = (revision["changed"] for revision in history["items"])
    assert (first, sorted(second)) == ([], ["deploy.resources.limits.cpus", "environment.MODE"])
    assert json.loads(task.stdout)["cpus_limit"] == 0.5


async def test_explain_shows_what_blocks_a_rollout(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await client.put("/v1/stacks/shop", data="services: {web: {image: web}}", headers=YAML)
        service = await the_service(client)

    lines = format_rollout_explanation(service.model_copy(update={"problem": "no node has room"}))

    assert "problem   no node has room" in lines
