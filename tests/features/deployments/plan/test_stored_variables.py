"""Stored variables stand in for a missing `.env`, and the API says which of their changes are not deployed."""

from typing import Any

import pytest

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.images import ImageManifest
from swarmlet.model.transaction import build_write
from swarmlet.workloads.encryption.sources import encrypt_source, load_current_source
from swarmlet.workloads.encryption.state_keys import current_state_key
from tests.features.deployments.plan.test_lost_values import write
from tests.features.stacks.routes.test_variables import Cluster, cluster

__all__ = ["cluster"]
SHOP = StackName("shop")
OPTIONAL = "env_file: [{path: .env, required: false}]"


def a_stack(keys: str) -> str:
    return f"name: shop\nservices:\n  web:\n    image: web:1\n    {keys}\n"


async def store(cluster: Cluster, **values: str | None) -> None:
    assert (await cluster.api.patch("/v1/stacks/shop/env", json={"values": values})).ok


async def deploy(cluster: Cluster, compose: str, **request: object) -> dict[str, Any]:
    response = await cluster.api.put("/v1/stacks/shop", json={"compose": compose, **request})
    reply: dict[str, Any] = await response.json()
    return reply


async def redeploy(cluster: Cluster, compose: str = "") -> dict[str, Any]:
    """Deploy the stored source, as the dashboard does."""
    source = await (await cluster.api.get("/v1/stacks/shop/source?reveal=1")).json()
    stored_compose = source["files"].pop("compose.yaml")
    return await deploy(cluster, compose or stored_compose, files=source["files"], edits=source["version"])


async def list_changes(cluster: Cluster) -> dict[str, str] | None:
    reply = await (await cluster.api.get("/v1/stacks/shop/env/changes")).json()
    return {change["name"]: change["action"] for change in reply["changes"]} if reply["is_known"] else None


async def rewrite_as_by_an_earlier_version(cluster: Cluster, compose: str, **other_files: str) -> None:
    state, vault = cluster.state, cluster.agent.vault
    source = load_current_source(state, vault, SHOP)
    project = source.project.model_copy(update={"stored_variables": None})
    source = source.model_copy(update={"project": project, "files": {"compose.yaml": compose, **other_files}})
    current, key = state.current_deployment(SHOP), current_state_key(state, vault)
    assert current and key
    await cluster.submit(current.build_update(source=encrypt_source(state, vault, key, SHOP, source)))


@pytest.mark.parametrize(
    "keys", ["env_file: .env", "env_file: ./.env", OPTIONAL, "env_file: [{path: .env, format: raw}]"]
)
async def test_stored_variables_reach_dot_env_as_they_were_typed(cluster: Cluster, keys: str) -> None:
    values = {"A": " pa$word 'x' #y ", "B": "two\nlines\n", "C": ""}
    await store(cluster, **values)

    await deploy(cluster, a_stack(keys))

    assert cluster.environment == values


async def test_a_service_gets_only_what_a_real_dot_env_would_have(cluster: Cluster) -> None:
    await store(cluster, A="1", TEMPLATE_ORIGIN="wiki", TEMPLATE_DOMAIN="wiki.example")

    await deploy(cluster, a_stack("env_file: .env"), variables={"FROM_THE_SHELL": "1"})

    assert cluster.environment == {"A": "1"}


async def test_stored_variables_stand_in_for_no_other_file(cluster: Cluster) -> None:
    await store(cluster, A="1")

    assert "web/.env is missing" in (await deploy(cluster, a_stack("env_file: web/.env")))["detail"]


async def test_a_real_dot_env_is_not_extended_and_an_edit_says_so(cluster: Cluster) -> None:
    await deploy(cluster, a_stack("env_file: .env"), files={".env": "B=2\n"})
    await store(cluster, A="1")

    reply = await redeploy(cluster)

    assert cluster.environment == {"B": "2"}
    assert "web does not get the stored values of A" in str(reply["warnings"])


async def test_dot_env_without_stored_variables_is_missing(cluster: Cluster) -> None:
    assert "store its variables with the stack" in (await deploy(cluster, a_stack("env_file: .env")))["detail"]


@pytest.mark.parametrize("keys", ["env_file: .env", OPTIONAL])
async def test_a_redeploy_adds_a_later_variable_and_is_no_edit(cluster: Cluster, keys: str) -> None:
    write({"compose.yaml": a_stack(keys)})
    await store(cluster, A="1")
    assert "FAILED" not in await cluster.run("deploy --detach")
    assert (await redeploy(cluster))["changed"] == []
    await store(cluster, B="2")
    assert await list_changes(cluster) == {"B": "set"}

    await redeploy(cluster)

    current = cluster.state.current_deployment(SHOP)
    assert cluster.environment == {"A": "1", "B": "2"}
    assert current and not current.value.is_edit


async def test_the_first_variable_reaches_an_optional_dot_env(cluster: Cluster) -> None:
    await deploy(cluster, a_stack(OPTIONAL))
    await store(cluster, A="1")
    assert await list_changes(cluster) == {"A": "set"}

    await redeploy(cluster)

    assert cluster.environment == {"A": "1"}


async def test_a_variable_of_the_stand_in_is_not_lost_silently(cluster: Cluster) -> None:
    await store(cluster, A="1")
    await deploy(cluster, a_stack(OPTIONAL))
    await store(cluster, A=None)

    assert "would lose the values of A" in (await redeploy(cluster))["detail"]


@pytest.mark.parametrize("is_required_later", [False, True])
async def test_a_stack_that_runs_without_its_optional_dot_env_keeps_its_tasks(
    cluster: Cluster, is_required_later: bool
) -> None:
    await store(cluster, A="1")
    await deploy(cluster, a_stack(""))
    await rewrite_as_by_an_earlier_version(cluster, a_stack(OPTIONAL))
    revision = cluster.state.services[ServiceId("shop.web")].value.revision

    for _ in range(2):
        assert "web does not get the stored values of A" in str((await redeploy(cluster))["warnings"])
        assert cluster.state.services[ServiceId("shop.web")].value.revision == revision

    if not is_required_later:
        await store(cluster, A="2")
    await redeploy(cluster, a_stack("env_file: .env") if is_required_later else "")
    assert "A" in cluster.environment


async def test_the_stand_in_of_an_earlier_cli_keeps_its_variables(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("env_file: .env")})
    await store(cluster, A="1", TEMPLATE_ORIGIN="wiki")
    await deploy(cluster, a_stack("env_file: .env"), files={".env": "A\nTEMPLATE_ORIGIN\n"})

    for _ in range(2):
        assert "FAILED" not in await cluster.run("deploy --detach")
        assert cluster.environment == {"A": "1", "TEMPLATE_ORIGIN": "wiki"}


async def test_changes_are_listed_until_they_are_deployed(cluster: Cluster) -> None:
    await store(cluster, A="1", B="1", D="1")
    assert await list_changes(cluster) == {"A": "set", "B": "set", "D": "set"}
    await deploy(cluster, a_stack("command: ['$A', '${B:-}', '${C:-}', '$D']"))
    assert await list_changes(cluster) == {}

    await store(cluster, A="2", C="1", D="2", UNUSED="1")
    await store(cluster, D="1")
    await cluster.run("env unset B --use-default --yes")

    assert await list_changes(cluster) == {"A": "set", "B": "unset", "C": "set"}
    assert "Not deployed yet: A (set), B (unset), C (set)." in await cluster.run("env ls")
    await redeploy(cluster)
    assert await list_changes(cluster) == {}
    assert "deployed" not in await cluster.run("env ls")


async def test_a_rollback_undoes_the_deploy_of_a_variable(cluster: Cluster) -> None:
    await store(cluster, A="1")
    await deploy(cluster, a_stack("command: ['$A']"))
    await store(cluster, A="2")
    await redeploy(cluster)

    assert "FAILED" not in await cluster.run("rollback shop --to 1 --detach")

    assert await list_changes(cluster) == {"A": "set"}


async def test_storing_the_value_that_runs_is_no_change(cluster: Cluster) -> None:
    await deploy(cluster, a_stack("command: ['$A']"), variables={"A": "1"})

    await store(cluster, A="1")

    assert await list_changes(cluster) == {}


async def test_changes_since_a_deployment_without_a_record_are_unknown(cluster: Cluster) -> None:
    await store(cluster, A="1")
    await deploy(cluster, a_stack("command: ['$A']"))
    await rewrite_as_by_an_earlier_version(cluster, a_stack("command: ['$A']"))
    assert await list_changes(cluster) == {}

    await store(cluster, A="2")

    assert await list_changes(cluster) is None
    assert "may not be deployed" in await cluster.run("env ls")


async def test_a_removal_names_the_variables_that_it_deletes(cluster: Cluster) -> None:
    await cluster.run("env set A=1 --generate PASSWORD")
    await deploy(cluster, a_stack("env_file: .env"))

    refusal = await (await cluster.api.delete("/v1/dry-run/stacks/shop")).json()

    variables = {loss["subject"]: loss["is_only_copy"] for loss in refusal["lost"] if loss["kind"] == "variable"}
    assert variables == {"A": False, "PASSWORD": True}
    assert refusal["remedy"]["field"] == "force" and "--force" not in refusal["detail"]


@pytest.mark.parametrize(
    "build",
    ["build: {args: {SITE: '${A:-x}'}}", "build: {args: [A]}", "build: {target: '${A:-x}'}", "build: {<<: *shared}"],
)
@pytest.mark.parametrize(("value", "action"), [("2", "set"), (None, "unset")])
async def test_a_variable_of_a_build_waits_for_a_deploy_that_builds(
    cluster: Cluster, build: str, value: str | None, action: str
) -> None:
    compose = "x-shared: &shared {args: {SITE: '${A:-x}'}}\n" + a_stack("command: ['$B']").replace(
        "image: web:1", build
    )
    built = {"web": f"sha256:{'1' * 64}"}
    image = ImageManifest(
        repository="swarmlet.internal/shop/web", digest=built["web"], media_type="image", size_bytes=1, created_at=0
    )
    await cluster.submit(build_write(image, None))
    await store(cluster, A="1", B="1")
    await deploy(cluster, compose, built=built)
    await cluster.api.patch("/v1/stacks/shop/env", json={"values": {"A": value, "B": "2"}, "use_default": ["A"]})

    reply = await redeploy(cluster)

    assert await list_changes(cluster) == {"A": action}
    assert any("web is not built again" in warning and "of A" in warning for warning in reply["warnings"])
    reply = await deploy(cluster, compose, built=built)
    assert await list_changes(cluster) == {}
    assert not any("not built again" in warning for warning in reply["warnings"])


@pytest.mark.parametrize("use", ["command: ['$A']", "environment: [A]", "env_file: .env"])
async def test_edit_that_would_run_with_two_values_of_a_variable_is_refused(cluster: Cluster, use: str) -> None:
    compose = a_stack(use).replace("image: web:1", "build: {args: [A]}")
    built = {"web": f"sha256:{'1' * 64}"}
    image = ImageManifest(
        repository="swarmlet.internal/shop/web", digest=built["web"], media_type="image", size_bytes=1, created_at=0
    )
    await cluster.submit(build_write(image, None))
    await store(cluster, A="1")
    await deploy(cluster, compose, built=built)
    await store(cluster, A="2")

    reply = await redeploy(cluster)

    assert "The image of web was built before the change of A" in reply.get("detail", "")
    assert cluster.state.current_deployment(SHOP).value.number == 1
