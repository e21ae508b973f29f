"""Edits of a deployed stack's source, which come without the project's directory."""

import asyncio
from pathlib import Path
from typing import Any

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.transaction import build_write
from tests.features.stacks.routes.test_variables import Cluster, cluster

__all__ = ["cluster"]
COMPOSE = """
name: shop
services:
  web:
    image: web:1
    environment: {A: "${A:?}"}
    secrets: [from_file, from_variable]
    volumes: ["./site:/site:ro", "./web.conf:/web.conf:ro"]
  debug: {image: "debug:1", profiles: [debug]}
secrets:
  from_file: {file: ./key}
  from_variable: {environment: TOKEN}
"""


def write_project() -> None:
    Path("site").mkdir()
    files = {"compose.yaml": COMPOSE, "key": "file-secret", "site/index.html": "hi", "web.conf": "x", ".env": "A=1"}
    for name, text in files.items():
        Path(name).write_text(text)


async def deploy_project(cluster: Cluster) -> dict[str, Any]:
    """Deploy with the CLI, and return the request that an editor would send."""
    write_project()
    node = Node(id=cluster.agent.node_id, name="node1", status=NodeStatus.UP, status_since=0.0)
    await cluster.submit(build_write(node, None))  # only a member's copy of a mounted file counts
    assert "FAILED" not in await cluster.run("deploy --detach --profile debug", TOKEN="variable-secret")
    return await begin_edit(cluster)


async def begin_edit(cluster: Cluster) -> dict[str, Any]:
    source = await (await cluster.api.get("/v1/stacks/shop/source")).json()
    assert (source["is_masked"], source["kept_paths"]) == (False, ["./key", "./site", "./web.conf"])
    return {"compose": source["files"]["compose.yaml"], "edits": source["version"]}


async def send(cluster: Cluster, request: dict[str, Any]) -> dict[str, Any]:
    return dict(await (await cluster.api.put("/v1/stacks/shop", json=request)).json())


def read_secrets(cluster: Cluster) -> list[bytes]:
    files = cluster.state.services[ServiceId("shop.web")].value.spec.template.files
    values = (cluster.state.tables[SECRET_VALUES].objects[file.value].value for file in files if file.secret)
    return [cluster.agent.vault.load_envelope(cluster.state, value).decrypt() for value in values]


async def test_edit_changes_only_what_was_edited_also_the_second_time(cluster: Cluster) -> None:
    request = await deploy_project(cluster)

    for before, after in (("debug:1", "debug:2"), ("debug:2", "debug:3")):
        reply = await send(cluster, request | {"compose": request["compose"].replace(before, after)})
        assert (reply["changed"], reply["missing_bundles"]) == (["shop.debug"], {})
        request = await begin_edit(cluster)


async def test_edit_takes_stored_variables_and_keeps_a_rotated_secret(cluster: Cluster) -> None:
    request = await deploy_project(cluster)
    assert "FAILED" not in await cluster.run("env set --stack shop A=2 TOKEN=stored-secret")
    rotated = await cluster.api.post("/v1/secrets/shop:from_file/rotate", json={"value": "cm90YXRlZA=="})

    await send(cluster, request)

    assert rotated.ok and cluster.environment == {"A": "2"}
    assert read_secrets(cluster) == [b"rotated", b"stored-secret"]


async def edit(cluster: Cluster, old: str, new: str) -> dict[str, Any]:
    """Replace a text in all files of the revealed source, and deploy them as the dashboard does."""
    source = await (await cluster.api.get("/v1/stacks/shop/source?reveal=1")).json()
    files = {name: text.replace(old, new) for name, text in source["files"].items()}
    first, *others = ({"filename": name, "compose": files.pop(name)} for name in source["compose_files"])
    return await send(cluster, {**first, "overrides": others, "files": files, "edits": source["version"]})


async def deploy_files(cluster: Cluster, files: dict[str, str]) -> None:
    await asyncio.to_thread(lambda: [Path(name).write_text(text) for name, text in files.items()])
    assert "FAILED" not in await cluster.run("deploy shop --detach --profile debug")


async def test_kept_secret_reaches_neither_a_plan_nor_the_source(cluster: Cluster) -> None:
    request = await deploy_project(cluster)
    probe = request | {"compose": COMPOSE.replace("${A:?}", "${TOKEN:-}")}

    plan = await (await cluster.api.put("/v1/dry-run/stacks/shop", json=probe)).text()
    reply = await edit(cluster, "[from_file, from_variable]", "[]")

    source = await (await cluster.api.get("/v1/stacks/shop/source?reveal=1")).json()
    assert "environment.A" in plan and "variable-secret" not in plan
    assert (reply["changed"], source["variables"]) == (["shop.web"], {"A": "1"})


async def test_edits_keep_a_variable_that_equals_a_secret_and_each_secret_of_a_shared_file(cluster: Cluster) -> None:
    web = "{image: 'web:1', environment: {A: $A}, secrets: [a, b, c]}"
    compose = f"services: {{web: {web}}}\nsecrets: {{a: {{file: key}}, b: {{file: key}}, c: {{environment: A}}}}"
    await deploy_files(cluster, {"compose.yaml": compose, "key": "same", ".env": "A=same"})
    for name in "bc":
        assert (await cluster.api.post(f"/v1/secrets/shop:{name}/rotate", json={"value": "cm90YXRlZA=="})).ok

    replies = [await edit(cluster, "services:", "#\nservices:") for _ in range(2)]

    assert [reply["changed"] for reply in replies] == [[], []]
    assert (cluster.environment, read_secrets(cluster)) == ({"A": "same"}, [b"same", b"rotated", b"rotated"])


async def test_variable_that_was_sent_for_a_secret_and_an_environment_is_kept(cluster: Cluster) -> None:
    compose = "services: {web: {image: 'web:1', environment: {A: x$A}, secrets: [a]}}\nsecrets: {a: {environment: A}}"
    await send(cluster, {"compose": compose, "variables": {"A": "sent-value"}})

    assert (await edit(cluster, "services:", "#\nservices:"))["changed"] == []


async def test_secret_that_is_declared_anew_does_not_keep_its_value(cluster: Cluster) -> None:
    await deploy_project(cluster)

    refused = await edit(cluster, "file: ./key", "file: ./other")
    await edit(cluster, "environment: TOKEN", "environment: A")

    assert "./other is missing" in refused["detail"]
    assert read_secrets(cluster) == [b"file-secret", b"1"]


async def test_masked_source_is_not_deployed(cluster: Cluster) -> None:
    await send(cluster, {"compose": "services: {web: {image: 'web:1', environment: {PASSWORD: hunter2}}}"})
    source = await (await cluster.api.get("/v1/stacks/shop/source")).json()

    reply = await send(cluster, {"compose": source["files"]["compose.yaml"], "edits": source["version"]})

    assert (reply["refusals"][0]["rule"], cluster.environment) == ("masked-source", {"PASSWORD": "hunter2"})


async def test_all_files_of_a_project_are_kept_as_written_and_can_be_edited(cluster: Cluster) -> None:
    files = {
        "compose.yaml": "include: [more.yaml]\nservices:\n  web:\n    image: web:1\n    # A\n    env_file: web.env\n",
        "compose.override.yaml": "services: {copy: {extends: {file: compose.yaml, service: web}}}",
        "more.yaml": "secrets: {key: {file: key}}\nservices: {db: {image: 'db:1', secrets: [key]}}",
        "web.env": "A=old\r\nB='$x'\r\n",
    }
    await deploy_files(cluster, files | {"key": "file-secret"})

    invalid, reply = await edit(cluster, "    image", "  image"), await edit(cluster, "A=old", "A=new")

    source = await (await cluster.api.get("/v1/stacks/shop/source?reveal=1")).json()
    assert (invalid["status"], sorted(reply["changed"])) == (422, ["shop.copy", "shop.web"])
    assert cluster.environment == {"A": "new", "B": "$x"}
    assert source["files"] == {name: text.replace("A=old", "A=new") for name, text in files.items()}


async def test_edit_after_a_rollback_keeps_the_variables_and_the_writable_directory_of_then(cluster: Cluster) -> None:
    await deploy_project(cluster)
    await deploy_files(cluster, {"compose.yaml": COMPOSE.replace("/site:ro", "/site:rw"), ".env": "A=1\nTOKEN=t"})
    await deploy_files(cluster, {".env": "A=2\nTOKEN=t", "site/index.html": "later", "key": "later"})
    assert (await cluster.api.post("/v1/stacks/shop/rollback", json={"to": 2})).ok

    reply = await edit(cluster, "services:", "#\nservices:")

    assert (reply["changed"], reply["missing_bundles"], cluster.environment) == ([], {}, {"A": "1"})


async def test_rehearsal_of_an_edit_is_refused_if_its_check_names_no_service(cluster: Cluster) -> None:
    request = await deploy_project(cluster)

    refusal = await send(cluster, request | {"rehearsal": "only", "check": ["nobody", "true"]})

    assert refusal["status"] == 422 and "the files have no service 'nobody'" in refusal["detail"]


async def test_second_of_two_edits_is_refused_even_if_the_first_changed_only_a_comment(cluster: Cluster) -> None:
    request = await deploy_project(cluster)

    first = await send(cluster, request | {"compose": COMPOSE + "# first"})
    second = await send(cluster, request | {"compose": COMPOSE.replace("web:1", "web:2")})

    assert (first["changed"], second["status"], second["refusals"][0]["rule"]) == ([], 409, "edit-conflict")
    assert (await begin_edit(cluster))["compose"].endswith("# first")


async def test_variable_is_not_changed_over_a_value_that_the_caller_has_not_seen(cluster: Cluster) -> None:
    async def change(value: str, expected: str | None) -> int:
        request = {"values": {"A": value}, "expected": {"A": expected}}
        return (await cluster.api.patch("/v1/stacks/shop/env", json=request)).status

    statuses = [await change("1", None), await change("2", None), await change("3", "1"), await change("4", "1")]

    assert (statuses, await cluster.reveal()) == ([200, 409, 200, 409], {"A": "3"})


async def test_plan_shows_stored_values_only_on_request_and_never_those_that_sound_secret(cluster: Cluster) -> None:
    assert "FAILED" not in await cluster.run("deploy --detach", A="1")
    await cluster.run("env set --stack shop A=stored-greeting B=stored-password")
    compose = "services: {web: {image: 'web:1', environment: {A: $A, PASSWORD: $B}}}"

    async def plan(**fields: object) -> str:
        return await (await cluster.api.put("/v1/dry-run/stacks/shop", json={"compose": compose, **fields})).text()

    hidden, revealed = await plan(), await plan(reveals=True)

    assert "stored-" not in hidden and "stored-greeting" in revealed and "stored-password" not in revealed


async def test_deploy_from_a_project_is_held_if_it_replaces_an_edit(cluster: Cluster) -> None:
    await deploy_files(cluster, {"compose.yaml": "services: {web: {image: 'web:1'}}"})
    await edit(cluster, "web:1", "web:1")
    unedited = await cluster.run("plan shop")
    await edit(cluster, "web:1", "web:2")

    second_edit = await edit(cluster, "web:2", "web:3")
    held = await cluster.run("deploy shop --detach")
    accepted = await cluster.run("deploy shop --detach --accept-risk replaces-edit:shop")

    assert "edited" not in unedited and second_edit["warnings"] == []
    assert held.startswith("FAILED 3") and "replace that edit of web (image)" in held
    assert "FAILED" not in accepted and "edited" not in await cluster.run("plan shop")


async def test_edit_that_was_copied_to_the_project_is_not_warned_about_again(cluster: Cluster) -> None:
    await deploy_files(cluster, {"compose.yaml": "services: {web: {image: 'web:1'}}"})
    await edit(cluster, "web:1", "web:2")
    await deploy_files(cluster, {"compose.yaml": "services: {web: {image: 'web:2'}}"})

    await asyncio.to_thread(Path("compose.yaml").write_text, "services: {web: {image: 'web:3'}}")

    assert "edited" not in await cluster.run("plan shop")


async def test_deployment_that_has_changed_nothing_keeps_its_own_source(cluster: Cluster) -> None:
    compose = "services: {web: {image: 'web:1', deploy: {replicas: 0}}}"
    await send(cluster, {"compose": compose, "starts": False})
    opened = await (await cluster.api.post("/v1/stacks/shop/deployments", json={})).json()
    request = {"deployment": opened["number"], "opened_at": opened["opened_at"], "starts": False}

    reply = await send(cluster, request | {"compose": f"{compose}  # second"})
    await send(cluster, {"compose": f"{compose}  # third", "starts": False})

    assert (reply["deployment"], reply["status"]) == (2, "unchanged")
    assert f"{compose}  # second" in await cluster.run("history shop 2 --source")
    assert f"{compose}  # third" in await cluster.run("history shop --source")
