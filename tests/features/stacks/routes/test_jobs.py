"""Jobs over HTTP: listing, idempotent manual runs, cancellation and errors."""

from pathlib import Path

from aiohttp.test_utils import TestClient

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema import Listing
from swarmlet.api.schema.services import JobDetailView, JobRunDetailView, JobRunReply, JobView
from swarmlet.api.schema.stacks import StackView
from swarmlet.features.nodes.schema.cluster import StatusView
from swarmlet.model.ids import ServiceId
from swarmlet.model.observed import ObservedState, ServiceProblem
from swarmlet.model.service.job import RunState
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.controllers import ReconcileInput, reconcile
from tests.api.api_builders import a_single_node_agent, an_api

ONCE = "services: {work: {image: 'work:1', restart: 'no', deploy: {replicas: 3}, x-swarmlet: {job: {}}}}"
NIGHTLY = "services: {work: {image: 'work:1', x-swarmlet: {job: {schedule: '30 2 * * *', time_zone: Europe/Berlin}}}}"
YAML = {"Content-Type": "application/yaml"}


async def deploy(client: TestClient, agent: AgentContext, text: str) -> None:  # type: ignore[type-arg]
    assert (await client.put("/v1/stacks/shop", data=text, headers=YAML)).status == 200
    await the_leader_looks(agent)


async def the_leader_looks(agent: AgentContext) -> None:
    outcome = reconcile(ReconcileInput(agent.consensus.replica.state, ObservedState(), 1_000.0))
    for transaction in outcome.transactions:
        assert (await agent.consensus.submit(transaction)).succeeded


async def end_runs(agent: AgentContext) -> None:
    """Mark all active runs as succeeded."""
    for run in [
        stored.value for stored in agent.consensus.replica.state.job_runs.values() if stored.value.state.is_active
    ]:
        over = run.model_copy(update={"state": RunState.SUCCEEDED})
        assert (await agent.consensus.submit(Transaction((), (put(over.key, over),)))).succeeded


async def the_job(client: TestClient) -> JobDetailView:  # type: ignore[type-arg]
    return JobDetailView.model_validate(await (await client.get("/v1/jobs/shop.work")).json())


async def the_stack(client: TestClient) -> StackView:  # type: ignore[type-arg]
    return StackView.model_validate(await (await client.get("/v1/stacks/shop")).json())


async def test_a_job_is_shown_with_its_rules_and_runs(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await deploy(client, agent, ONCE)
        listing = Listing[JobView].model_validate(await (await client.get("/v1/jobs?stack=shop")).json())
        other = await client.get("/v1/jobs?stack=other")
        job = await the_job(client)
        run = JobRunDetailView.model_validate(await (await client.get(f"/v1/runs/{job.runs[0].id}")).json())
        stack = await the_stack(client)

    assert [item.id for item in listing.items] == ["shop.work"] and other.status == 404
    assert (job.mode, job.completions, job.retries, job.schedule, job.active) == ("replicated-job", 3, 0, "", 1)
    assert (run.state, run.cause, run.completions, run.tasks) == ("pending", "deploy", 3, [])
    assert [(service.state, service.desired, service.ready) for service in stack.services] == [("progressing", 3, 0)]


async def test_scheduled_job_converges_immediately_and_shows_its_next_run(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await deploy(client, agent, NIGHTLY)
        job = await the_job(client)
        stack = await the_stack(client)

    assert job.runs == [] and job.next_at is not None
    assert stack.state == "healthy"


async def test_tasks_of_a_finished_job_are_not_counted_as_ready(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await deploy(client, agent, ONCE)
        await end_runs(agent)
        status = StatusView.model_validate(await (await client.get("/v1/status")).json())

    assert (status.services, status.tasks_ready, status.tasks_desired) == (1, 0, 0)


async def test_schedule_problem_appears_in_the_status(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await deploy(client, agent, NIGHTLY)
        work = ServiceId("shop.work")
        agent.membership.publish_problem(work, ServiceProblem(service=work, message="the clock is behind"))
        job = await the_job(client)
        status = StatusView.model_validate(await (await client.get("/v1/status")).json())
        stack = await the_stack(client)

    assert job.problem == "the clock is behind"
    assert status.problems == ["shop.work: the clock is behind"]
    assert stack.state == "healthy"


async def test_redeployed_earlier_revision_converges_after_running_again(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        for text in (ONCE, ONCE.replace("work:1", "work:2")):
            await deploy(client, agent, text)
            await end_runs(agent)
        assert (await the_stack(client)).state == "healthy"
        assert (await client.put("/v1/stacks/shop", data=ONCE, headers=YAML)).status == 200
        before = await the_stack(client)
        await the_leader_looks(agent)
        meanwhile = await the_stack(client)
        await end_runs(agent)
        after = await the_stack(client)

    assert [run.state for run in (before, meanwhile, after)] == ["progressing", "progressing", "healthy"]


async def test_run_starts_once_per_idempotency_token_and_can_be_cancelled(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await deploy(client, agent, NIGHTLY)
        replies = [
            JobRunReply.model_validate(await (await client.post("/v1/jobs/shop.work/runs", json={"token": "t"})).json())
            for _ in range(2)
        ]
        another = await client.post("/v1/jobs/shop.work/runs")
        refusal = await another.json()
        cancelled = await client.post(f"/v1/runs/{replies[0].run}/cancel")
        too_late = await client.post(f"/v1/runs/{replies[0].run}/cancel")
        late_detail = (await too_late.json())["detail"]
        job = await the_job(client)

    assert replies[0].run == replies[1].run
    assert another.status == 409 and "its concurrency policy forbids another run" in refusal["detail"]
    assert cancelled.status == 200
    assert too_late.status == 409 and late_detail.endswith("has finished: it was cancelled")
    assert [(run.id, run.state, run.cause) for run in job.runs] == [(replies[0].run, "cancelled", "request")]


async def test_unknown_job_or_run_returns_404(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await deploy(client, agent, ONCE)
        answers = [
            await client.get("/v1/jobs/shop.ghost"),
            await client.get("/v1/runs/nothing"),
            await client.post("/v1/jobs/shop.ghost/runs"),
            await client.post("/v1/runs/nothing/cancel"),
        ]
        details = [(await answer.json())["detail"] for answer in answers]

    assert [answer.status for answer in answers] == [404] * 4
    assert details[0] == "there is no job 'shop.ghost'; there is shop.work"
    assert details[1].startswith("no run has the id 'nothing'")
