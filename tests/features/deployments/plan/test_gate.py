"""Held deployments and their logs, through a real agent's API."""

import asyncio
import json
import time
import zlib
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest
from typer.testing import CliRunner

from swarmlet.cluster.duty import DutyCounters, Term
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.deployments import driver
from swarmlet.features.deployments.core.log import DeploymentLog, LineKind, LogEvent
from swarmlet.features.deployments.logs import DeploymentLogs, StoredLog
from swarmlet.features.deployments.plan.inputs import load_inputs
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.main.cli import app
from swarmlet.model.deployments import DEPLOYMENT_INPUTS, Deployment
from swarmlet.model.frozen import decode
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.reconcile import reconcile
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN
from tests.features.deployments.deployment_builders import plan_again
from tests.features.images.registry.registry_builders import Registry
from tests.features.stacks.routes.test_views import a_status

RISK_A, RISK_B = "detaches-data:shop_a", "detaches-data:shop_b"

NO_SNAPSHOT = {"x-swarmlet": {"snapshot": False}}
"""This agent has no disk for volumes, so it could take none."""


@dataclass
class Shop:
    """A stack that mounts the volumes `a` and `b`. Only `a` has data at first."""

    api: GuardedApi

    def deployment(self, number: int) -> Deployment:
        return self.api.agent.consensus.replica.state.deployments[StackName("shop")][number].value

    def count_inputs(self) -> int:
        return len(self.api.agent.consensus.replica.state.tables[DEPLOYMENT_INPUTS].objects)

    async def provision(self, name: str) -> None:
        volume = Volume(name=name, id=name, stack="shop", node=NODE, created_at=0, is_provisioned=True)
        await self.api.agent.consensus.submit(build_write(volume, None))

    async def deploy(
        self, directory: str, token: str = TOKEN, image: str = "example.invalid/web:1", **fields: object
    ) -> Any:
        service = {"image": image, "volumes": [f"a:/{directory}/a", f"b:/{directory}/b"]}
        compose = json.dumps({"services": {"web": service}, "volumes": {"a": NO_SNAPSHOT, "b": NO_SNAPSHOT}})
        status, text = await self.api.ask(token, "PUT /v1/stacks/shop", json={"compose": compose, **fields})
        assert status == 200, text
        return json.loads(text)

    async def post(self, path: str, token: str = TOKEN, **body: object) -> int:
        status, _ = await self.api.ask(token, f"POST /v1/stacks/shop/deployments{path}", json=body)
        return status

    async def plan_again(self, number: int) -> None:
        await plan_again(self.api.agent, self.deployment(number))


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    async with a_guarded_api(tmp_path) as api:
        await api.agent.consensus.read_barrier()
        shop = Shop(api)
        await shop.deploy("data")
        await shop.provision("shop_a")
        yield shop


async def test_approval_releases_no_other_deployment(shop: Shop) -> None:
    await shop.deploy("second")
    assert await shop.post("/2/approvals", risks=[RISK_A]) == 200

    assert (await shop.deploy("third"))["status"] == "held"
    assert await shop.post("/2/approvals", risks=[RISK_A]) == 200

    assert [shop.deployment(number).status for number in (2, 3)] == ["superseded", "held"]
    assert shop.count_inputs() == 1
    assert await shop.post("/3/cancel") == 200
    assert shop.count_inputs() == 0


async def test_listing_of_stacks_reports_a_held_deployment(shop: Shop) -> None:
    await shop.deploy("second")
    environment = {"SWARMLET_ADDR": str(shop.api.address), "SWARMLET_TOKEN": TOKEN}

    result = await asyncio.to_thread(CliRunner().invoke, app, "ls", env=environment)

    assert f"Deployment 2 of shop is held for approval: {RISK_A}." in result.stderr


async def test_filtered_listing_is_silent_about_other_stacks(shop: Shop) -> None:
    await shop.deploy("second")
    environment = {"SWARMLET_ADDR": str(shop.api.address), "SWARMLET_TOKEN": TOKEN}

    result = await asyncio.to_thread(CliRunner().invoke, app, "ls --filter name=blog", env=environment)

    assert result.stderr == "no row of 1 matches --filter\n"


async def test_risk_that_appears_after_the_approval_holds_the_deployment_again(shop: Shop) -> None:
    await shop.deploy("second")
    await shop.post("/2/approvals", risks=[RISK_A])
    await shop.provision("shop_b")

    await shop.plan_again(2)
    assert (shop.deployment(2).status, [risk.id for risk in shop.deployment(2).unapproved_risks]) == ("held", [RISK_B])

    await shop.post("/2/approvals", risks=[RISK_B])
    await shop.plan_again(2)
    assert (shop.deployment(2).position, shop.count_inputs()) == (2, 0)


async def test_coding_agent_cannot_approve_its_own_deployment(shop: Shop) -> None:
    token = await shop.api.issue("admin")

    reply = await shop.deploy("second", token, origin="mcp", accepted_risks=[RISK_A])

    assert reply["status"] == "held"
    assert await shop.post("/2/approvals", token, risks=[RISK_A]) == 409
    assert await shop.post("/2/approvals", risks=[RISK_A]) == 200


async def test_revoked_token_stops_its_held_deployment(shop: Shop) -> None:
    await shop.deploy("second", await shop.api.issue("admin", name="ci"))
    assert (await shop.api.ask(TOKEN, "DELETE /v1/access/credentials/ci"))[0] == 200
    await shop.post("/2/approvals", risks=[RISK_A])

    with pytest.raises(AdmissionError, match="has been revoked"):
        await shop.plan_again(2)

    assert not shop.deployment(2).position


async def test_held_deployment_keeps_its_image_when_the_tag_moves(shop: Shop) -> None:
    registry = Registry(shop.api.session, TOKEN)
    digest = compute_digest(await registry.push_image("shop/web", b"reviewed", "1"))
    await shop.deploy("second", image="swarmlet.internal/shop/web:1")
    await registry.push_image("shop/web", b"later", "1")

    garbage = find_garbage(shop.api.agent.consensus.replica.state, time.time() + 1e8, Retention())
    await shop.post("/2/approvals", risks=[RISK_A])
    await shop.plan_again(2)

    assert (garbage.manifests, garbage.blobs) == ((), ())
    assert shop.deployment(2).services["web"].template.image.endswith(f"@{digest}")


async def test_request_of_a_held_deployment_is_stored_encrypted(shop: Shop) -> None:
    await shop.deploy("second", variables={"PASSWORD": "hunter2"})
    agent = shop.api.agent
    state = agent.consensus.replica.state

    inputs = load_inputs(state, agent.vault, shop.deployment(2), agent.clocks.now())

    assert inputs.request.variables == {"PASSWORD": "hunter2"}
    assert not any(b"hunter2" in stored.value for stored in agent.consensus.store.scan(""))
    # Compression and base64 would hide the value from that search too.
    (part,) = state.tables[DEPLOYMENT_INPUTS].objects.values()
    packed = agent.vault.decrypt(state, part.value.content)
    (stored,) = agent.consensus.store.scan(DEPLOYMENT_INPUTS)
    assert b"hunter2" in zlib.decompress(packed)
    assert packed not in stored.value and b64encode(packed)[:40] not in stored.value


async def test_leader_ends_a_build_once_its_client_is_silent(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = shop.api.agent
    await shop.post("")
    term = Term(agent.consensus.raft.term, agent.consensus, agent.clocks, DutyCounters())
    unused_network = cast(PeerNetwork, None)  # only a rehearsal needs it
    leader = driver.Driver(agent, unused_network, agent.get(DeploymentLogs), term)

    async def step() -> str:
        result = await leader.step()
        assert not result.faults
        for transaction in result.transactions:
            await agent.consensus.submit(transaction)
        return shop.deployment(2).status

    async with term.resources:
        assert await step() == "building"
        monkeypatch.setattr(driver, "BUILD_SILENCE_S_MAX", 0)
        assert await step() == "failed"

    assert shop.deployment(2).reason == driver.SILENT_CLIENT


async def test_log_has_the_last_step_of_a_deployment_that_ends_between_two_observations(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = shop.api.agent
    monkeypatch.setattr(driver, "OBSERVATION_INTERVAL_S", 3600)
    compose = json.dumps({"services": {"web": {"image": "example.invalid/web:1"}}})
    await shop.api.ask(TOKEN, "PUT /v1/stacks/quick", json={"compose": compose})
    term = Term(agent.consensus.raft.term, agent.consensus, agent.clocks, DutyCounters())
    leader = driver.Driver(agent, cast(PeerNetwork, None), agent.get(DeploymentLogs), term)

    async with term.resources, asyncio.timeout(20):
        while (deployment := term.state.deployments[StackName("quick")][1].value).status != "healthy":
            for transaction in (await leader.step()).transactions:
                await agent.consensus.submit(transaction)
            for transaction in reconcile(agent.take_snapshot().reconcile_input).transactions:
                await agent.consensus.submit(transaction)
            for task in (stored.value for stored in term.state.tasks_of(ServiceId("quick.web"))):
                agent.membership.publish_task(task.id, a_status(task))
        lines: list[str] = []
        while "web: healthy" not in lines:
            await asyncio.sleep(0.01)  # the log is written in the background
            lines = [line.text for line in await agent.get(DeploymentLogs).read(deployment, 0)]


async def test_repeated_request_applies_nothing_twice(shop: Shop) -> None:
    await shop.post("")
    opened_at = shop.deployment(2).created_at
    first = await shop.deploy("second", deployment=2, opened_at=opened_at, accepted_risks=[RISK_A])
    revision = shop.api.agent.consensus.store.revision

    second = await shop.deploy("second", deployment=2, opened_at=opened_at, accepted_risks=[RISK_A])

    assert (first["status"], second["status"], second["deployment"]) == ("rolling out", "rolling out", 2)
    assert shop.api.agent.consensus.store.revision == revision


async def test_log_has_each_line_once_is_encrypted_and_is_not_for_viewers(shop: Shop, tmp_path: Path) -> None:
    await shop.post("")
    for lines in (["hunter2"], ["hunter2"], ["hunter2", "done"]):
        assert await shop.post("/2/log", offset=0, lines=lines) == 200

    line = "GET /v1/stacks/shop/deployments/2/log"
    _, text = await shop.api.ask(TOKEN, line)

    assert [entry["text"] for entry in json.loads(text)["lines"]] == ["building", "hunter2", "done"]
    assert (await shop.api.ask(await shop.api.issue("viewer"), line))[0] == 403
    (path,) = (tmp_path / "deployment-logs").iterdir()
    content = b64decode(decode(StoredLog, path.read_bytes()).content)
    assert b"hunter2" not in content
    with pytest.raises(zlib.error):
        zlib.decompress(content)


@pytest.mark.parametrize("later_count", [900, 100_000])
def test_long_log_keeps_its_head_its_tail_and_the_error_between_them(later_count: int) -> None:
    texts = [f"step {index} {'x' * 200}" for index in range(1_000 + later_count)]
    texts[1_000] = "error: no such package"

    log = DeploymentLog()
    for offset in range(0, len(texts), 1_000):
        log = log.with_build_output(offset, texts[offset : offset + 1_000], 0.0)

    assert {texts[0], *texts[997:1_004], texts[-1]} <= {line.text for line in log.lines}
    assert log.line_count == len(texts) and len(log.lines) < 1_000


def test_event_is_logged_once_per_occasion() -> None:
    event = LogEvent(LineKind.PROGRESS, "web: starting", 1.0)

    log = DeploymentLog().with_events([event]).with_events([event._replace(at=2.0), event._replace(occasion="again")])

    assert log.line_count == 2
