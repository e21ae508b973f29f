"""Deployments that meet another request, or whose circumstances change while they wait."""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.deployments.commands.build_log import BuildLog
from swarmlet.features.deployments.plan.inputs import Inputs, load_inputs
from swarmlet.features.deployments.plan.planning import Planner, Step
from swarmlet.model.access import AccessGrant, AccessRole, Credential, CredentialKind, Principal
from swarmlet.model.deployments import Deployment, DeploymentStatus, Rehearsal
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.model.volume_claims import anonymous_claim, claims_of
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import find_troubled_deployment
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.controllers.volumes.provisioning import build_volume
from tests.api.api_builders import NODE, TOKEN, a_single_node_agent, an_api

SHOP = StackName("shop")
GRANT = AccessGrant(role=AccessRole.ADMIN)
ADMIN = Principal("ada", (GRANT,))
WEB = "services: {web: {image: 'web:1'}}"
USUAL_POSTGRES = {"volumes": ["data:/var/lib/postgresql/data"]}
USUAL_MYSQL = {"volumes": ["data:/var/lib/mysql"]}
NEW_WEB = "services: {web: {image: 'web:2'}}"


class Cluster:
    """A single node without the leader's duty, so that a test decides the order of all steps."""

    def __init__(self, agent: AgentContext) -> None:
        self.agent = agent

    @property
    def state(self) -> ClusterState:
        return self.agent.consensus.replica.state

    def get(self, number: int) -> Versioned[Deployment]:
        return self.state.deployments[SHOP][number]

    def create_next(self, author: str = ADMIN.name) -> Deployment:
        return create_deployment(self.state, SHOP, author, self.agent.clocks.now())

    async def commit(self, transaction: Transaction) -> bool:
        return (await self.agent.consensus.submit(transaction)).succeeded

    async def load(self, compose: str, principal: Principal = ADMIN, accepted_risks: Sequence[str] = ()) -> Planner:
        request = DeployRequest(
            accepted_risks=list(accepted_risks), compose=compose, snapshot=False
        )  # this agent has no disk for volumes
        return await Planner.load(self.agent, SHOP, Inputs(request, {}, principal))

    async def deploy(self, compose: str, accepted_risks: Sequence[str] = ()) -> Step:
        planner = await self.load(compose, ADMIN, accepted_risks)
        step = await planner.build_step(self.create_next(), None)
        assert await self.commit(step.transaction)
        return step

    async def plan_rehearsal(self, principal: Principal) -> Transaction:
        """Return a transaction that stores a waiting deployment with its inputs."""
        deployment = self.create_next(principal.name).model_copy(update={"rehearsal": Rehearsal(applies=True)})
        planner = await self.load(NEW_WEB, principal)
        return (await planner.build_step(deployment, None)).transaction

    async def provision(self, name: str, image_volume: str = "") -> None:
        service = self.state.services[ServiceId(f"{SHOP}.{name}")].value
        claims = claims_of(self.state, service, 1)
        if image_volume:
            claims.append(anonymous_claim(self.state, service, image_volume, 1, NODE))
        for claim in claims:
            volume = build_volume(service, claim, NODE, 0).model_copy(update={"is_provisioned": True})
            assert await self.commit(build_write(volume, None))


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with a_single_node_agent(tmp_path) as agent:
        yield Cluster(agent)


async def test_request_whose_number_is_taken_during_its_plan_conflicts(cluster: Cluster) -> None:
    await cluster.deploy(WEB)
    outdated = cluster.create_next()
    await cluster.deploy(NEW_WEB)

    planner = await cluster.load("services: {web: {image: 'web:3'}}")

    assert not await cluster.commit((await planner.build_step(outdated, None)).transaction)


async def test_removal_conflicts_with_a_deployment_that_has_begun_to_wait(cluster: Cluster) -> None:
    await cluster.deploy(WEB)
    removal = build_stack_removal(cluster.state, SHOP)

    assert await cluster.commit(await cluster.plan_rehearsal(ADMIN))

    assert not await cluster.commit(removal)


async def test_build_stops_when_its_stack_is_removed_and_spares_the_next_deployment(cluster: Cluster) -> None:
    async with an_api(cluster.agent) as api:
        await api.post("/v1/stacks/shop/deployments", json={})
        log = BuildLog(ApiClient(f"127.0.0.1:{api.port}", token=TOKEN), SHOP, 1)
        assert await cluster.commit(build_stack_removal(cluster.state, SHOP))
        log.add("step 1")
        await asyncio.to_thread(log.flush)

        with pytest.raises(ApiError, match="there is no stack"):
            log.add_or_stop("step 2")

        await api.post("/v1/stacks/shop/deployments", json={})
        await asyncio.to_thread(log.end, DeploymentStatus.FAILED, "its client has failed")

    assert cluster.get(1).value.status is DeploymentStatus.BUILDING


@pytest.mark.parametrize("change", [{"digest": "b" * 64}, {"expires_at": 1.0}], ids=["issued again", "expired"])
async def test_waiting_deployment_ends_with_its_credential(cluster: Cluster, change: dict[str, object]) -> None:
    await cluster.deploy(WEB)
    credential = Credential(
        name="ci", kind=CredentialKind.TOKEN, digest="a" * 64, grant=GRANT, created_by="", created_at=0, expires_at=4e9
    )
    assert await cluster.commit(build_write(credential, None))
    assert await cluster.commit(await cluster.plan_rehearsal(credential.principal))
    now = cluster.agent.clocks.now()
    load_inputs(cluster.state, cluster.agent.vault, cluster.get(2).value, now)

    write = build_write(credential.model_copy(update=change), None)
    state = cluster.state.after(Transaction((), write.operations))

    with pytest.raises(AdmissionError, match="credential"):
        load_inputs(state, cluster.agent.vault, cluster.get(2).value, now)


@pytest.mark.parametrize("fields", [{"rehearsal": "only"}, {"check": ["web", "true"]}], ids=["rehearsal", "check"])
async def test_request_to_rehearse_never_deploys_without_one(cluster: Cluster, fields: dict[str, object]) -> None:
    await cluster.deploy(WEB)
    async with an_api(cluster.agent) as api:
        await api.post("/v1/stacks/shop/deployments", json={})
        files = {"compose": NEW_WEB, "deployment": 2, "opened_at": cluster.get(2).value.created_at}
        response = await api.put("/v1/stacks/shop", json=files | fields)

    assert response.status in (400, 422)
    assert cluster.get(2).value.status is DeploymentStatus.BUILDING


@pytest.mark.parametrize(("failed_at", "is_troubled"), [(10.0, False), (30.0, True)])
async def test_unchanged_deploy_ends_only_an_earlier_failure(
    cluster: Cluster, failed_at: float, is_troubled: bool
) -> None:
    await cluster.deploy(WEB)
    unchanged = cluster.create_next().with_status(DeploymentStatus.UNCHANGED, 20.0)
    failed = cluster.get(1).value.with_status(DeploymentStatus.FAILED, failed_at)

    assert await cluster.commit(build_write(unchanged, None).merge(build_write(failed, cluster.get(1))))

    assert (find_troubled_deployment(cluster.state, SHOP) is not None) == is_troubled


@pytest.mark.parametrize(("added", "kind"), [("", "removes-services"), ("store: {image: valkey}", "detaches-data")])
async def test_removing_a_service_without_declared_storage_detaches_data_only_with_a_successor(
    cluster: Cluster, added: str, kind: str
) -> None:
    await cluster.deploy("services: {web: {image: web}, cache: {image: redis}}")
    await cluster.provision("cache", image_volume="/data")

    step = await cluster.deploy(f"services: {{web: {{image: web}}, {added}}}")

    assert [risk.kind for risk in step.reply.risks] == [kind]


@pytest.mark.parametrize(("image", "is_held"), [("redis", True), ("mailer", False)])
async def test_service_that_is_renamed_in_two_deploys_does_not_leave_its_anonymous_volume_unasked(
    cluster: Cluster, image: str, is_held: bool
) -> None:
    await cluster.deploy("services: {web: {image: web}, cache: {image: redis}}")
    await cluster.provision("cache", image_volume="/data")
    await cluster.deploy("services: {web: {image: web}}", accepted_risks=["removes-services:cache"])

    step = await cluster.deploy(f"services: {{web: {{image: web}}, store: {{image: {image}}}}}")

    assert [risk.kind for risk in step.reply.risks] == (["detaches-data"] if is_held else [])


async def test_service_that_is_renamed_while_its_stack_is_removed_is_held(cluster: Cluster) -> None:
    await cluster.deploy("services: {cache: {image: redis}}")
    await cluster.provision("cache", image_volume="/data")
    assert await cluster.commit(build_stack_removal(cluster.state, SHOP))

    step = await cluster.deploy("services: {store: {image: redis}}")

    assert [risk.kind for risk in step.reply.risks] == ["detaches-data"]


async def test_renamed_service_that_keeps_its_volume_beside_another_of_its_image_is_no_risk(cluster: Cluster) -> None:
    with_files = "{image: app, volumes: ['files:/files']}"
    await cluster.deploy(f"services: {{app: {with_files}}}\nvolumes: {{files: null}}")
    await cluster.provision("app")

    step = await cluster.deploy(f"services: {{web: {with_files}, worker: {{image: app}}}}\nvolumes: {{files: null}}")

    assert step.reply.risks == []


def compose_database(image: str, **fields: object) -> str:
    database = {"image": image, "volumes": ["data:/var/lib"], **fields}
    return json.dumps({"services": {"db": database}, "volumes": {"data": None}})


@pytest.mark.parametrize(
    ("image", "before", "after", "is_held"),
    [
        ("postgres:17", {}, {"environment": ["PGDATA=/var/lib/postgresql/data/pgdata"]}, True),
        ("postgres:17", {"environment": ["PGDATA=/var/lib/a"]}, {}, True),
        ("postgres:17", USUAL_POSTGRES, {**USUAL_POSTGRES, "environment": ["PGDATA=/var/lib/postgresql/data"]}, False),
        ("postgres:18", {}, {"environment": ["PGDATA=/var/lib/postgresql/data"]}, True),
        ("postgres:17", {}, {"command": "postgres -D /var/lib/a"}, True),
        ("postgres:17", {}, {"command": "postgres -c data_directory=/var/lib/a"}, True),
        ("postgres:17", {"environment": ["PGDATA=/var/lib/a"]}, {"environment": ["PGDATA=/var/lib/a/"]}, False),
        ("postgres:17", {"environment": ["PGDATA=/var/lib/a"]}, {"environment": ["PGDATA=/var/lib/a", "A=1"]}, False),
        ("mysql:8", {}, {"command": "--datadir=/var/lib/a"}, True),
        ("mysql:8", {"command": "--datadir /var/lib/a"}, {"command": "--datadir /var/lib/b"}, True),
        ("mysql:8", {"command": "--datadir /var/lib/a"}, {"command": "mysqld --datadir=/var/lib/a"}, False),
        ("mysql:8", USUAL_MYSQL, {**USUAL_MYSQL, "command": "--datadir=/var/lib/mysql"}, False),
    ],
)
async def test_database_is_held_only_if_its_data_directory_moves(
    cluster: Cluster, image: str, before: dict[str, object], after: dict[str, object], is_held: bool
) -> None:
    await cluster.deploy(compose_database(image, **before))
    await cluster.provision("db")

    step = await cluster.deploy(compose_database(image, **after))

    assert [risk.id for risk in step.reply.risks] == ["detaches-data:shop_data"] * is_held


async def test_files_of_a_removed_deployment_never_reach_a_new_one_with_its_number(cluster: Cluster) -> None:
    async with an_api(cluster.agent) as api:
        removed = await (await api.post("/v1/stacks/shop/deployments", json={})).json()
        assert await cluster.commit(build_stack_removal(cluster.state, SHOP))
        await api.post("/v1/stacks/shop/deployments", json={})

        files = {"compose": WEB, "deployment": removed["number"], "opened_at": removed["opened_at"]}
        response = await api.put("/v1/stacks/shop", json=files)

    assert response.status == 409
    assert cluster.get(1).value.status is DeploymentStatus.BUILDING
