"""Until its sanitizer has succeeded, a clone's data is as closed as its parent's."""

import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from swarmlet.api.authorization import get_requirement
from swarmlet.api.endpoint import Scope
from swarmlet.model.clones import CloneStep
from swarmlet.model.ids import StackName, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN
from tests.features.clones.clone_builders import create_clone, parse_compose
from tests.workloads.controllers.controllers_builders import FakeCluster

TASK = "0123456789ab"
OF_THE_CLONE = {"stack": "anon", "service": "anon.web", "job": "anon.web", "task": TASK, "volume": "anon_data"}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[GuardedApi]:
    """An API with the clone `anon` of `live`, which is being sanitized. No service waits, as it has only a database."""
    async with a_guarded_api(tmp_path) as guarded:
        consensus = guarded.agent.consensus
        compose = "services: {web: {image: 'postgres:17'}}"
        assert (await guarded.ask(TOKEN, "PUT /v1/stacks/live", json={"compose": compose}))[0] == 200
        request = {"name": "anon", "sanitizer": ["web", "scrub"]}
        assert (await guarded.ask(TOKEN, "POST /v1/stacks/live/clones", json=request))[0] == 200
        web = consensus.replica.state.services["anon.web"].value
        task = Task(
            id=TASK, service=web.id, slot=1, node=NODE, revision=web.revision, template=web.spec.template, created_at=0
        )
        volume = Volume(
            name="anon_data", id=VolumeId("1"), stack=StackName("anon"), node=NODE, created_at=0, is_provisioned=True
        )
        await consensus.submit(build_write(task, None).merge(build_write(volume, None)))
        await set_step(guarded, CloneStep.SANITIZING)
        yield guarded


async def set_step(api: GuardedApi, step: CloneStep) -> None:
    consensus = api.agent.consensus
    await consensus.submit(consensus.replica.state.clones["anon"].build_update(step=step))


def list_routes_of_the_clone(api: GuardedApi) -> Iterator[str]:
    for route in api.app.router.routes():
        requirement = get_requirement(route.handler)
        parameters = set(re.findall(r"\{(\w+)\}", route.resource.canonical))
        if requirement and requirement.access.scope is Scope.STACK and parameters & OF_THE_CLONE.keys():
            path = re.sub(r"\{(\w+)\}", lambda part: OF_THE_CLONE.get(part[1], "x"), route.resource.canonical)
            yield f"{route.method} {path}"


@pytest.mark.parametrize("step", [CloneStep.COPYING, CloneStep.SANITIZING, CloneStep.FAILED])
async def test_admin_of_the_clone_alone_can_use_no_route_of_it(api: GuardedApi, step: CloneStep) -> None:
    token = await api.issue("admin", "anon")
    await set_step(api, step)

    answers = {line: await api.ask(token, line) for line in list_routes_of_the_clone(api)}

    assert len(answers) > 50
    assert [line for line, (status, _) in answers.items() if status != 403] == []
    assert "sanitizer has not succeeded" in answers["POST /v1/volumes/anon_data/snapshots"][1]


async def test_routes_that_check_for_themselves_withhold_the_clone_until_it_is_sanitized(api: GuardedApi) -> None:
    token = await api.issue("admin", "anon")

    assert (await api.ask(token, "GET /v1/diagnose?target=anon"))[0] == 403
    assert (await api.ask(token, "POST /v1/volume-imports", json={"name": "anon_data", "replace": True}))[0] == 403
    assert TASK not in (await api.ask(token, "GET /v1/tasks"))[1]
    await set_step(api, CloneStep.CREATED)
    assert TASK in (await api.ask(token, "GET /v1/tasks"))[1]


async def test_roles_for_the_parent_count_only_while_it_is_the_same_stack(api: GuardedApi) -> None:
    token = await api.issue("admin", "anon", "live")
    assert (await api.ask(token, "GET /v1/stacks/anon"))[0] == 200

    await api.ask(TOKEN, "DELETE /v1/stacks/live")
    await api.deploy(token, "live")

    assert (await api.ask(token, "GET /v1/stacks/anon"))[0] == 403


@pytest.mark.parametrize(
    ("line", "body", "error"),
    [
        ("POST /v1/volumes/anon_data/snapshots", {"name": "early"}, "sanitizer"),
        ("POST /v1/volumes/anon_data/export", {}, "sanitizer"),
        ("POST /v1/volumes/anon_data/move", {}, "sanitizer"),
        ("POST /v1/volume-imports", {"name": "anon_data", "replace": True}, "sanitizer"),
        ("POST /v1/stacks/anon/clones", {"name": "leak"}, "incomplete"),
        ("POST /v1/stacks/anon/rollback", {}, "not complete"),
        ("POST /v1/stacks/anon/restore", {"before": 1}, "not complete"),
        ("POST /v1/stacks/anon/restore", {"before": 1, "name": "leak"}, "not complete"),
    ],
)
async def test_nobody_keeps_a_copy_of_the_data(api: GuardedApi, line: str, body: object, error: str) -> None:
    status, text = await api.ask(TOKEN, line, json=body)

    assert status == 409 and error in text


@pytest.mark.parametrize(
    ("service", "top_level"),
    [
        ("volumes: ['v:/v:ro']", "volumes: {v: {name: anon_data, external: true}}"),
        ("networks: [n]", "networks: {n: {name: anon_default, external: true}}"),
    ],
)
async def test_no_other_stack_reaches_the_data(api: GuardedApi, service: str, top_level: str) -> None:
    status, text = await api.deploy(TOKEN, "tools", service, top_level)

    assert status == 409 and "until its sanitizer has succeeded" in text


def test_volume_that_another_stack_awaits_is_not_filled() -> None:
    cluster, files = FakeCluster.of("n1"), "services: {web: {image: 'web:1', volumes: ['data:/data']}}\nvolumes: "
    cluster.deploy(parse_compose("shop", files + "{data: }"))
    cluster.deploy(parse_compose("tools", files.replace("/data'", "/data:ro'") + "{data: {name: copy_data}}"))

    with pytest.raises(AdmissionError, match="would share copy_data"):
        create_clone(cluster)


def test_preview_does_not_route_to_a_service_that_runs_before_the_sanitizer() -> None:
    cluster = FakeCluster.of("n1")
    services = "{web: {image: 'web:1', ports: ['8080:80']}, tool: {image: 'tool:1', depends_on: [web]}}"
    cluster.deploy(parse_compose("shop", f"services: {services}"))

    with pytest.raises(AdmissionError, match="could be reached before"):
        create_clone(cluster, domain="dev.test", sanitizer=["tool", "scrub"])


def test_task_of_a_removed_stack_does_not_get_into_the_network() -> None:
    cluster = FakeCluster.of("n1")
    for stack in ("shop", "copy"):
        cluster.deploy(parse_compose(stack, "services: {web: {image: 'web:1'}}"))
    cluster.settle()
    assert cluster.commit(build_stack_removal(cluster.state, StackName("copy")))

    with pytest.raises(AdmissionError, match="still has tasks"):
        create_clone(cluster, sanitizer=["web", "scrub"])
