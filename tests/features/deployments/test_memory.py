"""Verdicts and decisions hold a release however it comes back. The agent has no node, so the tests end each stage."""

import json
from base64 import b64encode
from collections.abc import AsyncIterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from swarmlet.features.backup_records.records import records_of
from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.features.deployments.plan.inputs import load_inputs
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.rehearsal import build_report_record
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.model.backups import Backup, BackupMethod, BackupRepository, Manifest, VolumeBackups
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import NO_NODE, ServiceId, StackName, VolumeId
from swarmlet.model.images import ImageManifest, ImageTag
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.policy import SecurityPolicy
from swarmlet.model.rehearsals import Finding, FindingKind, RehearsalOutcome, RehearsalReport, RollbackVerdict
from swarmlet.model.revisions import Revision, RevisionOutcome
from swarmlet.model.secrets import SECRET_VALUES, Ciphertext, DataKeyId
from swarmlet.model.stack_memory import STACK_MEMORIES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.encryption.variables import build_variables_change
from swarmlet.workloads.memory.recall import list_changes
from swarmlet.workloads.memory.record import get_memory
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN

STACK = StackName("shop")
Services = dict[str, dict[str, Any]]
BASE: Services = {
    "web": {"image": "web:1", "volumes": ["data:/data"], "secrets": ["key"]},
    "cache": {"image": "cache:1"},
}
DROPS_COLUMN = RehearsalReport(
    outcome=RehearsalOutcome.NEEDS_APPROVAL,
    summary="The release loses data.",
    findings=(Finding(kind=FindingKind.LOSES_DATA, subject="users.email", change="dropped: 3 values"),),
    rollback=RollbackVerdict.UNSAFE,
    rollback_reason="The old code does not expect that.",
)
PASSES = RehearsalReport(outcome=RehearsalOutcome.PASSED, summary="No harm.")
FAILS = RehearsalReport(outcome=RehearsalOutcome.FAILED, summary="The release did not become healthy.")
IS_BLOCKED = RehearsalReport(outcome=RehearsalOutcome.NOT_REHEARSED, summary="The clone has no room.")
VERDICT = ["loses-data:shop", "unsafe-rollback:shop"]


def change(base: Services = BASE, **changes: dict[str, Any]) -> Services:
    services = deepcopy(base)
    for name, keys in changes.items():
        services[name] = services.get(name, {}) | keys
    return services


BAD = change(web={"image": "web:2"})


class Shop:
    """A stack on an agent whose leader and node are played by the test."""

    def __init__(self, api: GuardedApi) -> None:
        self.api = api
        self.agent = api.agent
        self.key = "first"
        """The content of the project's secret file."""

    @property
    def state(self) -> ClusterState:
        return self.agent.consensus.replica.state

    @property
    def current(self) -> Deployment:
        return self.get(self.state.stacks[STACK].value.deployment)

    def get(self, number: int) -> Deployment:
        return self.state.deployments[STACK][number].value

    async def ask(self, line: str, body: object = None, token: str = TOKEN, status: int = 200) -> Any:
        actual_status, text = await self.api.ask(token, line, json=body)
        assert actual_status == status, text
        return json.loads(text)

    async def submit(self, transaction: Transaction) -> None:
        assert (await self.agent.consensus.submit(transaction)).succeeded

    def describe(self, services: Services, comment: str = "", **options: object) -> dict[str, object]:
        compose = {"services": services, "volumes": {"data": {}}, "secrets": {"key": {"file": "key"}}}
        text = f"# {comment}\n{json.dumps(compose)}"
        contents = {} if options.get("edits") else {"key": b64encode(self.key.encode()).decode()}
        return {"compose": text, "contents": contents, "snapshot": False, **options}

    async def plan(self, services: Services, comment: str = "", token: str = TOKEN, **options: object) -> list[str]:
        plan = await self.ask("PUT /v1/dry-run/stacks/shop", self.describe(services, comment, **options), token)
        return list_ids(plan)

    async def send(self, services: Services, comment: str = "", token: str = TOKEN, **options: object) -> Any:
        """Deploy, and check that the plan has announced the same risks."""
        planned_ids = await self.plan(services, comment, token, **options)
        reply = await self.ask("PUT /v1/stacks/shop", self.describe(services, comment, **options), token)
        assert list_ids(reply) == planned_ids
        assert (reply["status"] == "held") == any(not risk["approved_by"] for risk in reply["risks"])
        return reply

    async def deploy(self, services: Services, *accepted: str, **options: object) -> Deployment:
        """Deploy with exactly these risks, and let the deployment become healthy."""
        request = self.describe(services, accepted_risks=accepted, **options)
        assert list_ids(await self.ask("PUT /v1/stacks/shop", request)) == sorted(accepted)
        return await self.end()

    async def edit(self) -> str:
        return str((await self.ask("GET /v1/stacks/shop/source"))["version"])

    async def end(
        self, status: DeploymentStatus = DeploymentStatus.HEALTHY, outcome: RevisionOutcome = RevisionOutcome.HEALTHY
    ) -> Deployment:
        """Give the current deployment and its revisions an outcome."""
        now = self.agent.clocks.now()
        stored = self.state.deployments[STACK][self.current.number]
        deployment = stored.value
        if not deployment.can_become(status):
            deployment = deployment.with_status(DeploymentStatus.ROLLING_OUT, now)
        steps = [build_write(deployment.with_status(status, now, applied_at=now), stored)]
        for name in stored.value.changed:
            service = self.state.services[ServiceId(f"shop.{name}")]
            revision = Revision(
                service=service.value.id,
                number=max(self.state.history.get(service.value.id, ()), default=0) + 1,
                revision=service.value.revision,
                spec=service.value.spec,
                started_at=now,
                outcome=outcome,
            )
            steps += [build_write(revision, None), service.build_update(hold="")]
        await self.submit(merge_all(steps))
        return self.current

    async def replan(self, number: int) -> None:
        """Plan a queued deployment again, as the leader does."""
        planner = await self._load_planner(number)
        stored = self.state.deployments[STACK][number]
        step = await planner.build_step(stored.value, stored)
        await self.submit(step.transaction)

    async def advance(self) -> None:
        """Commit one round of the leader's decisions."""
        for transaction in advance_deployments(self.agent.take_snapshot().reconcile_input).transactions:
            await self.submit(transaction)

    async def rehearse(
        self, services: Services, report: RehearsalReport, mode: str = "only", **options: Any
    ) -> Deployment:
        request = self.describe(services, rehearsal=mode, **options)
        number = (await self.ask("PUT /v1/stacks/shop", request))["deployment"]
        stored = self.state.deployments[STACK][number]
        planner = await self._load_planner(number)
        plan = await planner.plan(stored.value)
        changes = list_changes(self.state, plan.request.after, self.agent.vault, stored.value)
        await self.submit(build_report_record(self.agent.take_snapshot().reconcile_input, stored, report, changes))
        if self.get(number).status is DeploymentStatus.QUEUED:
            await self.replan(number)
        return self.get(number)

    async def _load_planner(self, number: int) -> Planner:
        inputs = load_inputs(self.state, self.agent.vault, self.get(number), self.agent.clocks.now())
        return await Planner.load(self.agent, STACK, inputs)

    async def provision(self, name: str = "shop_data", volume_class: VolumeClass = VolumeClass.LOCAL) -> None:
        volume = Volume(
            name=name,
            id=VolumeId(name),
            stack=STACK,
            node=NODE,
            created_at=0,
            is_provisioned=True,
            volume_class=volume_class,
        )
        await self.submit(build_write(volume, self.state.volumes.get(name)))

    async def back_up(self, set_id: str = "0000000b") -> None:
        backup = Backup(
            id=f"a{set_id[1:]}",
            set_id=set_id,
            created_at=self.agent.clocks.now(),
            method=BackupMethod.FILES,
            manifest=Manifest(digest="", file_count=1, size_bytes=1),
            volume_id=VolumeId("shop_data"),
            repository="default",
            copies={NO_NODE: "0" * 8},
        )
        access = Ciphertext(by=DataKeyId("key"), text="")
        repository = BackupRepository(name="default", url="s3:host/bucket", access=access)
        backups = VolumeBackups(name="shop_data", stack=STACK, created_at=0, backups=(backup,))
        if stored := records_of(self.state).get("shop_data"):
            await self.submit(stored.build_update(backups=(*stored.value.backups, backup)))
        else:
            await self.submit(build_write(repository, None).merge(build_write(backups, None)))

    async def restore(self, set_id: str = "0000000b") -> None:
        """Restore a backup, and activate that as the leader does once the volume is ready."""
        number = (await self.ask("POST /v1/stacks/shop/restore", {"id": set_id}))["number"]
        await self.submit(build_rollback(self.state, self.get(number), self.agent.clocks.now()))
        await self.submit(self.state.volumes["shop_data"].build_update(operation=""))
        await self.end()

    async def rotate(self, value: str, status: int = 200, name: str = "shop:key", **options: object) -> Any:
        body = {"value": b64encode(value.encode()).decode(), **options}
        return await self.ask(f"POST /v1/secrets/{name}/rotate", body, status=status)

    async def prune_history(self, services: Services = BASE) -> None:
        """Deploy and abandon so much that the history has nothing of what came before."""
        last_number = max(self.state.deployments[STACK])
        for count in range(10):
            await self.deploy(change(services, cache={"hostname": f"cache{count}"}))
        for _ in range(20):
            number = (await self.ask("POST /v1/stacks/shop/deployments", {}))["number"]
            await self.ask(f"POST /v1/stacks/shop/deployments/{number}/cancel")
        assert min(self.state.deployments[STACK]) > last_number

    def read_key(self, service: str = "web") -> bytes:
        (file,) = self.state.services[ServiceId(f"shop.{service}")].value.spec.template.files
        value = self.state.tables[SECRET_VALUES].objects[file.value].value
        return self.agent.vault.load_envelope(self.state, value).decrypt()


def list_ids(reply: dict[str, Any]) -> list[str]:
    return sorted(risk["id"] for risk in reply["risks"])


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    """A stack with one healthy deployment, and data in its volume."""
    async with a_guarded_api(tmp_path) as api:
        shop = Shop(api)
        node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=api.agent.clocks.now())
        await shop.submit(build_write(node, shop.state.nodes.get(NODE)))
        await shop.deploy(BASE)
        await shop.provision()
        yield shop


# The verdicts of rehearsals


async def test_plain_deploy_of_a_rehearsed_release_is_held_and_then_stops_the_old_tasks_first(shop: Shop) -> None:
    await shop.rehearse(BAD, DROPS_COLUMN)

    reply = await shop.send(BAD, comment="only a comment differs")
    assert list_ids(reply) == VERDICT and shop.current.number == 1
    assert "rehearsal of deployment 2 has tried this web. users.email dropped" in reply["risks"][0]["text"]

    await shop.ask("POST /v1/stacks/shop/deployments/3/approvals", {"risks": VERDICT})
    await shop.replan(3)
    assert (shop.current.number, shop.current.status) == (3, DeploymentStatus.STOPPING)
    assert shop.current.avoids_overlap and shop.state.services[ServiceId("shop.web")].value.hold


MIGRATION = {"image": "web:1", "command": "drop", "restart": "no"}
COMMAND = change(web={"command": "drop", "environment": {"VERSION": "2"}})
MIXED = change(BAD, web={"environment": {"NEW": "1"}, "hostname": "web"}, cache={"hostname": "cache"})
RELEASES = {
    # The rehearsed release, and others that are the same or not.
    "image": (
        BAD,
        [
            change(BAD, cache={"scale": 3}),
            change(BAD, cache={"image": "cache:2"}),
            change(BAD, worker={"image": "worker:1"}),
            change(BAD, web={"environment": {"LOG": "debug"}, "command": "serve", "labels": {"a": "b"}}),
            {"site": BAD["web"], "cache": BASE["cache"]},
        ],
        [change(web={"image": "web:3"}), change(cache={"image": "cache:2"}), change(web={"command": "serve"})],
    ),
    "command": (
        COMMAND,
        [change(web={"command": "drop"}), change(COMMAND, web={"image": "web:3"})],
        [change(COMMAND, web={"command": "add"})],
    ),
    "variable": (
        change(web={"environment": {"SQL": "drop"}}),
        [change(web={"environment": {"SQL": "drop", "LOG": "debug"}})],
        [change(web={"environment": {"SQL": "add"}})],
    ),
    "added-migration": (
        change(migrate=MIGRATION),
        [change(upgrade=MIGRATION), change(migrate=MIGRATION | {"environment": {"LOG": "debug"}})],
        [change(migrate=MIGRATION | {"command": "add"})],
    ),
    "mixed": (MIXED, [BAD], [change(MIXED, web={"image": "web:3"})]),
    "setting": (change(web={"user": "7"}), [change(web={"user": "7", "hostname": "a"})], [change(web={"user": "8"})]),
}


@pytest.mark.parametrize(("rehearsed", "repeats", "others"), RELEASES.values(), ids=RELEASES)
async def test_release_is_recognized_by_what_it_changes(
    shop: Shop, rehearsed: Services, repeats: list[Services], others: list[Services]
) -> None:
    await shop.rehearse(rehearsed, DROPS_COLUMN)

    assert [await shop.plan(services) for services in repeats] == [VERDICT] * len(repeats)
    assert [await shop.plan(services) for services in others] == [[]] * len(others)


async def test_release_that_changes_only_a_mounted_file_is_recognized(shop: Shop) -> None:
    shop.key = "drop"
    await shop.rehearse(BASE, DROPS_COLUMN)
    assert list_ids(await shop.send(BASE)) == VERDICT

    shop.key = "add"
    assert await shop.plan(BASE) == []


async def test_verdict_and_restore_outlast_the_history(shop: Shop) -> None:
    await shop.back_up()
    await shop.deploy(COMMAND)
    await shop.restore()
    await shop.rehearse(BAD, DROPS_COLUMN)

    await shop.prune_history()

    assert (await shop.plan(BAD), await shop.plan(COMMAND)) == (VERDICT, ["repeats-undone:shop"])


async def test_edit_of_a_rehearsed_release_is_held(shop: Shop) -> None:
    await shop.rehearse(BAD, DROPS_COLUMN)

    assert list_ids(await shop.send(BAD, edits=await shop.edit())) == VERDICT


async def test_failed_rehearsal_holds_its_release_and_an_obstacle_does_not(shop: Shop) -> None:
    await shop.rehearse(BAD, FAILS)
    await shop.rehearse(COMMAND, IS_BLOCKED)

    assert (await shop.plan(BAD), await shop.plan(COMMAND)) == (["failed-rehearsal:shop"], [])


async def test_only_a_complete_rehearsal_of_the_same_change_replaces_a_verdict(shop: Shop) -> None:
    without_migration = change(BAD, web={"environment": {"MIGRATE": "no"}})
    await shop.rehearse(BAD, DROPS_COLUMN)

    await shop.rehearse(BAD, IS_BLOCKED)
    await shop.rehearse(without_migration, PASSES)
    assert (await shop.plan(BAD), await shop.plan(without_migration)) == (VERDICT, [])

    passed = await shop.rehearse(change(BAD, cache={"image": "cache:2"}), PASSES, mode="first")
    assert (passed.status, passed.risks) == (DeploymentStatus.ROLLING_OUT, ())
    assert not shop.state.tables[STACK_MEMORIES].objects[STACK].value.rehearsals


async def test_release_that_passes_its_own_rehearsal_is_not_held_by_an_earlier_one(shop: Shop) -> None:
    await shop.rehearse(change(cache={"user": "7"}), FAILS)

    passed = await shop.rehearse(change(BAD, cache={"user": "7"}), PASSES, mode="first")

    assert (passed.status, passed.risks) == (DeploymentStatus.ROLLING_OUT, ())


async def test_own_rehearsal_is_reported_once_and_its_approval_counts_for_no_later_deploy(shop: Shop) -> None:
    held = await shop.rehearse(MIXED, DROPS_COLUMN, mode="first")
    assert [risk.text for risk in held.risks] == ["users.email dropped: 3 values.", DROPS_COLUMN.rollback_reason]
    await shop.deploy(MIXED, *VERDICT)
    assert await shop.plan(change(MIXED, cache={"scale": 2})) == []
    await shop.deploy(BASE)

    assert await shop.plan(MIXED) == VERDICT
    assert await shop.plan(change(web={"environment": {"NEW": "1"}})) == []


@pytest.mark.parametrize("scope", [{}, {"service": "web"}], ids=["stack", "service"])
async def test_rollback_to_a_release_that_a_rehearsal_has_warned_of_needs_its_risks_accepted(
    shop: Shop, scope: dict[str, str]
) -> None:
    await shop.deploy(BAD)
    await shop.rehearse(BASE, DROPS_COLUMN)

    assert list_ids(await shop.ask("POST /v1/dry-run/stacks/shop/rollback", scope)) == VERDICT
    refusal = await shop.ask("POST /v1/stacks/shop/rollback", scope, status=409)
    assert "--accept-risk loses-data:shop" in refusal["detail"] and shop.current.number == 2

    await shop.ask("POST /v1/stacks/shop/rollback", scope | {"accepted_risks": VERDICT})
    assert [entry.status for entry in shop.current.timeline] == [DeploymentStatus.STOPPING]
    assert shop.current.avoids_overlap and not shop.current.applied_at and not shop.current.unapproved_risks
    assert shop.state.services[ServiceId("shop.web")].value.hold


async def test_rollback_to_an_approved_release_is_free_until_that_is_undone(shop: Shop) -> None:
    await shop.rehearse(BAD, DROPS_COLUMN)
    approved = await shop.deploy(BAD, *VERDICT)
    await shop.deploy(change(web={"image": "web:3"}))

    assert (await shop.ask("POST /v1/stacks/shop/rollback", {}))["to"] == approved.number
    await shop.end()
    await shop.ask("POST /v1/stacks/shop/rollback", {"to": 1})
    await shop.end()

    assert list_ids(await shop.ask("POST /v1/dry-run/stacks/shop/rollback", {"to": approved.number})) == VERDICT


async def test_memory_lasts_as_long_as_the_volumes_of_a_removed_stack(shop: Shop) -> None:
    await shop.rehearse(BAD, DROPS_COLUMN)
    await shop.ask("DELETE /v1/stacks/shop")
    await shop.advance()
    assert (await shop.plan(BAD), await shop.plan(BASE)) == (VERDICT, [])

    await shop.submit(shop.state.volumes["shop_data"].build_delete())

    assert await shop.plan(BAD) == []
    await shop.advance()
    assert not shop.state.tables[STACK_MEMORIES].objects


# Restores


async def test_release_that_a_restore_has_undone_is_held_until_someone_deploys_it_again(shop: Shop) -> None:
    await shop.back_up()
    await shop.deploy(BAD)
    await shop.ask("POST /v1/stacks/shop/rollback", {})
    await shop.end()
    await shop.restore()
    await shop.deploy(change(cache={"image": "cache:2"}))

    assert await shop.plan(change(web={"image": "web:3"})) == []
    assert list_ids(await shop.ask("POST /v1/dry-run/stacks/shop/rollback", {"to": 2})) == ["repeats-undone:shop"]
    assert list_ids(await shop.send(BAD, comment="from CI")) == ["repeats-undone:shop"]

    await shop.deploy(BAD, "repeats-undone:shop")
    await shop.deploy(BASE)
    assert await shop.plan(BAD) == []


BUILT: Services = BASE | {"web": {"build": ".", "volumes": ["data:/data"], "secrets": ["key"]}}


async def push_build(shop: Shop, digit: str, source_tag: str) -> dict[str, str]:
    """Store an image whose source tag replaces the earlier ones, as a client's does. Return the request's `built`."""
    repository = "swarmlet.internal/shop/web"
    digest = f"sha256:{digit * 64}"
    steps = [stored.build_delete() for stored in shop.state.image_tags.get(repository, {}).values()]
    await shop.submit(merge_all(steps))
    manifest = ImageManifest(repository=repository, digest=digest, media_type="image", size_bytes=1, created_at=0)
    tag = ImageTag(repository=repository, tag=source_tag, digest=digest, updated_at=0)
    await shop.submit(build_write(manifest, None).merge(build_write(tag, None)))
    return {"web": digest}


async def test_rebuild_of_an_undone_source_is_held_and_its_fix_is_not(shop: Shop) -> None:
    await shop.back_up()
    await shop.deploy(BUILT, built=await push_build(shop, "1", "source-here-bad"))
    await shop.deploy(BUILT, built=await push_build(shop, "2", "source-next-worse"))
    await shop.restore()

    assert await shop.plan(BUILT, built=await push_build(shop, "3", "source-elsewhere-bad")) == ["repeats-undone:shop"]
    assert await shop.plan(BUILT, built=await push_build(shop, "4", "source-fixed-good")) == []


async def test_rebuild_of_a_rehearsed_source_is_held(shop: Shop) -> None:
    await shop.deploy(BUILT, built=await push_build(shop, "0", "source-first-fine"))
    await shop.rehearse(BUILT, DROPS_COLUMN, built=await push_build(shop, "1", "source-here-bad"))

    assert await shop.plan(BUILT, built=await push_build(shop, "2", "source-elsewhere-bad")) == VERDICT
    assert await shop.plan(BUILT, built=await push_build(shop, "3", "source-fixed-good")) == []


async def test_reverted_restore_holds_none_of_the_releases_that_it_had_undone(shop: Shop) -> None:
    await shop.back_up("00000001")
    await shop.deploy(BAD)
    await shop.deploy(change(web={"image": "web:3"}))
    await shop.back_up("00000002")
    await shop.deploy(change(web={"image": "web:4"}))
    await shop.restore("00000001")

    await shop.restore("00000002")

    assert await shop.plan(BAD) == []
    assert await shop.plan(change(web={"image": "web:4"})) == ["repeats-undone:shop"]


async def test_reverted_restore_still_holds_a_release_that_was_undone_before_it(shop: Shop) -> None:
    await shop.back_up("00000001")
    await shop.deploy(BAD)
    await shop.restore("00000001")
    await shop.deploy(change(web={"image": "web:3"}))
    await shop.back_up("00000002")
    await shop.restore("00000001")

    await shop.restore("00000002")

    assert await shop.plan(BAD) == ["repeats-undone:shop"]


async def test_restore_by_a_version_without_memories_holds_its_release_too(shop: Shop) -> None:
    await shop.back_up()
    await shop.deploy(BAD)
    await shop.restore()

    await shop.submit(shop.state.tables[STACK_MEMORIES].objects[STACK].build_delete())

    assert await shop.plan(BAD) == ["repeats-undone:shop"]


async def test_new_volume_with_the_name_of_one_that_has_backups_is_held(shop: Shop) -> None:
    await shop.back_up()
    await shop.ask("DELETE /v1/stacks/shop")
    await shop.submit(shop.state.volumes["shop_data"].build_delete())

    assert list_ids(await shop.send(BASE)) == ["starts-empty:shop_data"] and STACK not in shop.state.stacks

    await shop.deploy(BASE, "starts-empty:shop_data")
    assert await shop.plan(BAD) == []  # although no node has created the volume yet


@pytest.mark.parametrize("keys", [{"environment": {"SQL": "${STEP}"}}, {"image": "web:${STEP}"}], ids=["value", "tag"])
async def test_stored_variable_that_brings_back_an_undone_release_is_named(shop: Shop, keys: dict[str, Any]) -> None:
    async def store(**variables: str) -> None:
        await shop.submit(build_variables_change(shop.state, shop.agent.vault, STACK, variables, 0.0)[0])

    services = change(web=keys, cache={"hostname": "${HOST}"})
    await store(STEP="add", HOST="drop")
    await shop.deploy(services)
    await shop.back_up()
    await store(STEP="drop")
    await shop.deploy(services)
    await shop.restore()

    (risk,) = (await shop.send(services))["risks"]
    assert "'swarmlet env set --stack shop STEP=VALUE'" in risk["text"] and "HOST" not in risk["text"]

    await store(STEP="add")
    assert await shop.plan(services) == []


# Edits

EDITED = change(web={"environment": {"ALLOW": "office"}})


async def test_files_that_lack_an_edit_are_held_and_those_that_have_it_are_not(shop: Shop) -> None:
    await shop.deploy(EDITED, edits=await shop.edit())
    await shop.deploy(change(EDITED, cache={"scale": 2}), edits=await shop.edit())

    assert await shop.plan(change(EDITED, web={"image": "web:2"}, cache={"scale": 2})) == []
    assert await shop.plan(BAD, edits=await shop.edit()) == []
    reply = await shop.send(BAD)
    assert list_ids(reply) == ["replaces-edit:shop"]
    assert "cache (replicas), web (environment.ALLOW)" in reply["risks"][0]["text"].replace(" and ", ", ")

    await shop.deploy(BAD, "replaces-edit:shop")
    assert await shop.plan(BASE) == []


async def test_edit_is_protected_after_a_rollback_to_it_and_without_the_deployment_before_it(shop: Shop) -> None:
    await shop.deploy(EDITED, edits=await shop.edit())
    await shop.deploy(BAD, "replaces-edit:shop")
    await shop.ask("POST /v1/stacks/shop/rollback", {})
    await shop.end()
    assert (await shop.plan(BASE), await shop.plan(change(EDITED, web={"image": "web:3"}))) == (
        ["replaces-edit:shop"],
        [],
    )

    await shop.submit(shop.state.deployments[STACK][1].build_delete())

    assert (await shop.plan(BASE), await shop.plan(EDITED)) == (["replaces-edit:shop"], [])


# Rotated secrets


@pytest.mark.parametrize("signal", [0, 1], ids=["rollout", "signal"])
async def test_deploy_that_brings_back_a_rotated_value_is_held(shop: Shop, signal: int) -> None:
    await shop.rotate("second", signal=signal)
    await shop.rotate("third", signal=signal)

    for shop.key, expected in (("first", True), ("second", True), ("third", False), ("fourth", False)):
        assert await shop.plan(BAD) == (["reverts-secret:key"] if expected else []), shop.key
    assert await shop.plan(BAD, edits=await shop.edit()) == []

    shop.key = "first"
    await shop.send(BASE)
    assert shop.read_key() == b"third"
    await shop.deploy(BASE, "reverts-secret:key")
    assert shop.read_key() == b"first"


async def test_rotation_back_to_an_earlier_value_makes_it_usable_again(shop: Shop) -> None:
    await shop.rotate("second")
    await shop.rotate("first")
    shop.key = "third"
    await shop.deploy(BASE)

    shop.key = "first"
    assert await shop.plan(BASE) == []


async def test_rollback_keeps_a_rotated_value_and_that_of_one_service_is_refused(shop: Shop) -> None:
    await shop.deploy(BAD)
    await shop.rotate("second")

    refusal = await shop.ask("POST /v1/stacks/shop/rollback", {"service": "web"}, status=409)
    reply = await shop.ask("POST /v1/stacks/shop/rollback", {})

    assert "--accept-risk reverts-secret:key" in refusal["detail"]
    assert (reply["to"], reply["risks"], shop.read_key()) == (1, [], b"second")


# Waiting deployments

DETACHED = change(web={"volumes": []})


async def test_own_held_deployment_is_replaced_by_its_fix_and_the_plan_says_so(shop: Shop) -> None:
    await shop.send(DETACHED)

    plan = await shop.ask("PUT /v1/dry-run/stacks/shop", shop.describe(BAD))
    await shop.deploy(BAD)

    assert any("This replaces deployment 2" in warning for warning in plan["warnings"])
    assert shop.get(2).status is DeploymentStatus.SUPERSEDED


async def test_own_held_edit_is_replaced_by_another_edit_but_not_by_a_redeploy_or_the_project(shop: Shop) -> None:
    edits = await shop.edit()
    await shop.send(DETACHED, edits=edits)

    assert await shop.plan(EDITED, edits=edits) == []
    assert await shop.plan(BASE, edits=edits) == await shop.plan(BAD) == ["supersedes:2"]


@pytest.mark.parametrize("services", [BAD, BASE], ids=["changed", "unchanged"])
async def test_deployment_of_someone_else_stays_until_its_replacement_is_approved(
    shop: Shop, services: Services
) -> None:
    await shop.send(DETACHED, token=await shop.api.issue("deployer", "shop"))

    assert list_ids(await shop.send(services)) == ["supersedes:2"]
    assert shop.get(2).status is DeploymentStatus.HELD

    await shop.ask("POST /v1/stacks/shop/deployments/3/approvals", {"risks": ["supersedes:2"]})
    await shop.replan(3)
    assert shop.get(2).status is DeploymentStatus.SUPERSEDED and not shop.get(3).status.is_waiting


async def test_deployment_goes_ahead_once_the_one_that_it_would_supersede_is_cancelled(shop: Shop) -> None:
    await shop.send(DETACHED, token=await shop.api.issue("deployer", "shop"))
    await shop.send(BAD)
    await shop.advance()
    assert shop.get(3).status is DeploymentStatus.HELD

    await shop.ask("POST /v1/stacks/shop/deployments/2/cancel")
    await shop.advance()

    assert shop.get(3).status is DeploymentStatus.QUEUED
    await shop.replan(3)
    assert (shop.current.number, shop.current.risks) == (3, ())


async def test_same_commit_and_a_build_are_replaced_without_a_question(shop: Shop) -> None:
    token = await shop.api.issue("deployer", "shop")
    await shop.send(DETACHED, token=token, commit="abcdef1")
    await shop.ask("POST /v1/stacks/shop/deployments", {}, token)

    assert list_ids(await shop.send(DETACHED, commit="abcdef1")) == ["detaches-data:shop_data"]


# The targets of a rollback


async def list_targets(shop: Shop) -> list[int]:
    history = await shop.ask("GET /v1/stacks/shop/deployments")
    return [view["number"] for view in history["items"] if view["is_rollback_target"]]


async def test_failed_release_is_no_target_and_a_rollback_to_it_needs_its_risk_accepted(shop: Shop) -> None:
    await shop.send(BAD)
    await shop.end(DeploymentStatus.FAILED, RevisionOutcome.FAILED)
    await shop.deploy(COMMAND)

    refusal = await shop.ask("POST /v1/stacks/shop/rollback", {"to": 2}, status=409)

    assert "Deployment 2 has failed" in refusal["detail"] and await list_targets(shop) == [1]


@pytest.mark.parametrize("scope", [{}, {"service": "web"}], ids=["stack", "service"])
@pytest.mark.parametrize("outcome", [RevisionOutcome.SUPERSEDED, RevisionOutcome.FAILED], ids=["no-task", "crashed"])
async def test_healthy_status_without_a_working_task_is_no_target(
    shop: Shop, scope: dict[str, str], outcome: RevisionOutcome
) -> None:
    await shop.send(change(BAD, web={"scale": 0}) if outcome is RevisionOutcome.SUPERSEDED else BAD)
    await shop.end(outcome=outcome)
    await shop.deploy(change(web={"image": "web:3"}))

    assert await list_targets(shop) == [1]
    assert (await shop.ask("POST /v1/stacks/shop/rollback", scope))["to"] == 1


async def test_service_that_never_has_replicas_disqualifies_no_deployment(shop: Shop) -> None:
    await shop.send(change(tool={"image": "tool:1", "scale": 0}))
    await shop.end(outcome=RevisionOutcome.SUPERSEDED)
    await shop.deploy(change(BAD, tool={"image": "tool:2", "scale": 0}))

    assert await list_targets(shop) == [2, 1]


# The passwords of databases


def with_variables(base: Services = BASE, **variables: str) -> Services:
    return change(base, web={"environment": variables})


PASSWORD_VARIABLES = [
    *("POSTGRES_PASSWORD", "POSTGRESQL_PASSWORD", "POSTGRESQL_POSTGRES_PASSWORD", "POSTGRESQL_REPLICATION_PASSWORD"),
    *("MYSQL_ROOT_PASSWORD", "MYSQL_PASSWORD", "MARIADB_ROOT_PASSWORD", "MARIADB_PASSWORD_HASH"),
    *("MONGO_INITDB_ROOT_PASSWORD", "MONGODB_ROOT_PASSWORD", "MONGODB_PASSWORD", "MONGODB_EXTRA_PASSWORDS"),
]
CHANGED = ["changes-password:web"]


@pytest.mark.parametrize("variable", PASSWORD_VARIABLES)
async def test_new_or_changed_password_of_an_initialized_database_is_held(shop: Shop, variable: str) -> None:
    await shop.deploy(with_variables(**{variable: "hush-1"}), *CHANGED)

    reply = await shop.send(with_variables(**{variable: "hush-2"}))

    assert list_ids(reply) == CHANGED and "hush" not in json.dumps(reply)
    assert variable in reply["risks"][0]["text"] and "second user" in reply["risks"][0]["text"]
    assert await shop.plan(with_variables(BAD, **{variable: "hush-1", "OTHER": "1"})) == []


async def test_changed_user_is_held_and_an_added_one_is_not(shop: Shop) -> None:
    await shop.deploy(with_variables(POSTGRES_USER="postgres"))

    assert await shop.plan(with_variables(POSTGRES_USER="shop")) == CHANGED


async def test_same_password_under_another_name_or_in_a_file_is_no_change(shop: Shop) -> None:
    await shop.deploy(with_variables(MYSQL_ROOT_PASSWORD="first"), *CHANGED)
    from_file = with_variables(MARIADB_ROOT_PASSWORD_FILE="/run/secrets/key")

    assert await shop.plan(with_variables(MARIADB_ROOT_PASSWORD="first")) == []
    for shop.key, expected in (("first", []), ("first\n", []), ("second", CHANGED)):
        assert await shop.plan(from_file) == expected


async def test_password_is_remembered_after_its_service_is_renamed_or_its_stack_removed(shop: Shop) -> None:
    await shop.deploy(with_variables(POSTGRES_PASSWORD="1"), *CHANGED)
    changed = with_variables(POSTGRES_PASSWORD="2")
    assert await shop.plan({"db": changed["web"], "cache": BASE["cache"]}) == ["changes-password:db"]

    await shop.ask("DELETE /v1/stacks/shop")
    assert (await shop.plan(changed), await shop.plan(with_variables(POSTGRES_PASSWORD="1"))) == (CHANGED, [])

    await shop.submit(shop.state.volumes["shop_data"].build_delete())
    assert await shop.plan(changed) == []


@pytest.mark.parametrize(
    "services",
    [
        change(cache={"environment": {"POSTGRES_PASSWORD": "1"}}),
        with_variables(POSTGRES_PASSWORD="1", POSTGRES_HOST="cache:5432"),
        with_variables(MYSQL_PASSWORD="1", DB_HOST="db.example.org"),
    ],
    ids=["no-volume", "other-service", "outside"],
)
async def test_password_of_a_client_is_no_risk(shop: Shop, services: Services) -> None:
    assert await shop.plan(services) == []


async def test_only_the_server_is_named_if_its_clients_share_its_variables(shop: Shop) -> None:
    def describe(password: str) -> Services:
        variables = {"POSTGRES_PASSWORD": password, "DB_HOST": "cache"}
        database = {"image": "own:1", "environment": variables, "volumes": ["data:/var/lib/postgresql/data"]}
        return change(with_variables(POSTGRES_PASSWORD=password), db=database)

    await shop.deploy(describe("1"))

    assert await shop.plan(describe("2")) == ["changes-password:db"]


async def test_first_password_of_a_database_that_has_never_started_is_no_risk(shop: Shop) -> None:
    await shop.end(DeploymentStatus.FAILED)

    assert await shop.plan(with_variables(POSTGRES_PASSWORD="1")) == []


@pytest.mark.parametrize("signal", [0, 1], ids=["rollout", "signal"])
async def test_rotation_of_a_database_password_needs_its_risk_accepted(shop: Shop, signal: int) -> None:
    await shop.deploy(with_variables(POSTGRES_PASSWORD_FILE="/run/secrets/key"), *CHANGED)

    refusal = await shop.rotate("second", status=409, signal=signal)
    await shop.ask("POST /v1/dry-run/secrets/shop:key/rotate", {"value": "eA=="}, status=409)
    assert "ALTER ROLE" in refusal["detail"] and shop.read_key() == b"first"

    await shop.rotate("second", accepted_risks=CHANGED, signal=signal)
    assert shop.read_key() == b"second"


async def change_password_and_image(shop: Shop) -> Services:
    """Activate a new password with new code, whose client has the password in a URL and in a file."""

    def describe(password: str, quoted: str, image: str) -> Services:
        shop.key = f"password = {password}"
        client = {"image": image, "environment": {"URL": f"postgres://a:{quoted}@web"}, "secrets": ["key"]}
        return change(with_variables(POSTGRES_PASSWORD=password), app=client)

    await shop.deploy(describe("old", "old", "app:1"), *CHANGED)
    services = describe("n/w", "n%2Fw", "app:2")
    await shop.ask("PUT /v1/stacks/shop", shop.describe(services, accepted_risks=CHANGED))
    return services


async def test_automatic_rollback_keeps_the_new_password_and_the_repair_is_not_held(shop: Shop) -> None:
    services = await change_password_and_image(shop)

    await shop.end(DeploymentStatus.ROLLING_BACK, RevisionOutcome.FAILED)
    await shop.advance()
    await shop.advance()

    app = shop.state.services[ServiceId("shop.app")].value
    template = decrypt_spec(shop.state, shop.agent.vault, app.id, app.spec).template
    assert (template.image, template.environment) == ("app:1", {"URL": "postgres://a:n%2Fw@web"})
    assert shop.read_key("app") == b"password = n/w" and shop.current.changed.keys() >= {"app"}
    assert await shop.plan(change(services, app={"image": "app:3"})) == []
    holders = get_memory(shop.state, STACK).login_change.holders  # type: ignore[union-attr]
    assert {holder.service: holder.has_other_changes for holder in holders} == {"app": True, "web": False}


async def test_rollback_to_the_earlier_password_needs_its_risk_accepted(shop: Shop) -> None:
    await shop.deploy(with_variables(POSTGRES_PASSWORD="1"), *CHANGED)
    await shop.deploy(with_variables(POSTGRES_PASSWORD="2"), *CHANGED)

    assert list_ids(await shop.ask("POST /v1/dry-run/stacks/shop/rollback", {})) == CHANGED
    await shop.ask("POST /v1/stacks/shop/rollback", {}, status=409)


@pytest.mark.parametrize(
    ("folder", "image", "expected"),
    [("/b/shop", "wiki:1", ["other-project:shop"]), ("/b/shop", "web:2", []), ("/a/shop", "wiki:1", [])],
)
async def test_volume_of_a_removed_stack_goes_only_to_its_project(
    shop: Shop, folder: str, image: str, expected: list[str]
) -> None:
    await shop.deploy(change(cache={"image": "cache:2"}), folder="/a/shop")
    await shop.ask("DELETE /v1/stacks/shop")

    assert await shop.plan(change(web={"image": image}), folder=folder) == expected


async def test_restore_brings_back_the_password_that_its_data_has(shop: Shop) -> None:
    services = with_variables(POSTGRES_PASSWORD_FILE="/run/secrets/key")
    await shop.deploy(services, *CHANGED)
    await shop.back_up()
    await shop.deploy(change(services, cache={"image": "cache:2"}))
    await shop.rotate("second", accepted_risks=CHANGED)

    await shop.restore()

    assert shop.read_key() == b"first"


# Host paths


@pytest.mark.parametrize(
    ("keys", "new_name", "is_held"),
    [
        ({"environment": {"MONGO_INITDB_ROOT_PASSWORD": "1"}}, "store", True),
        ({"environment": {"PGDATA": "/rows"}}, "store", True),
        ({"command": "mysqld --datadir=/rows"}, "renamed", True),
        ({}, "store", False),
    ],
    ids=["password", "directory", "command-and-renamed", "application"],
)
async def test_new_image_of_a_database_on_a_host_path_is_held_whatever_its_name(
    shop: Shop, keys: dict[str, Any], new_name: str, is_held: bool
) -> None:
    await shop.submit(build_write(SecurityPolicy(scope=STACK, host_paths=("/srv",)), None))
    store = {"image": "own:1", "volumes": ["/srv/rows:/rows"], **keys}
    await shop.deploy(change(store=store))
    (name,) = list_written_volumes(shop.state, shop.state.services[ServiceId("shop.store")].value)
    await shop.provision(name, VolumeClass.HOST)

    risk_ids = await shop.plan(change(**{new_name: store | {"image": "own:2"}}), snapshot=None)

    assert (f"cannot-be-undone:{name}" in risk_ids) == is_held


async def test_plan_and_deploy_agree_on_whether_a_service_with_a_command_is_renamed(shop: Shop) -> None:
    worker = {"image": "worker:1", "command": "work"}
    await shop.deploy(change(worker=worker))

    assert list_ids(await shop.send(change(other=worker | {"command": "rest"}))) == ["removes-services:worker"]
    assert list_ids(await shop.send(change(renamed=worker))) == []
