"""Promotions from a staging stack, through the CLI and a real agent without a node's work."""

import asyncio
import json
import time
from pathlib import Path

import pytest

from swarmlet.features.images.catalog.changes import build_manifest_record
from swarmlet.features.images.catalog.manifests import compute_digest, parse_manifest
from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.images.services import ImageServices
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.transaction import build_write
from swarmlet.workloads.encryption.sources import load_current_source
from swarmlet.workloads.encryption.templates import decrypt_spec
from tests.api.access.access_builders import a_guarded_api
from tests.features.stacks.routes.test_variables import cluster

__all__ = ["cluster"]
COMPOSE = """
x-app: &app {build: ./app, environment: {SITE: "${SITE:?}", RELEASE: one}}
services:
  migrate: *app
  web:
    <<: *app
    secrets: [from_file, from_variable]
    configs: [settings]
    volumes: ["./site:/site:ro"]
configs:
  settings: {file: ./settings}
secrets:
  from_file: {file: ./key}
  from_variable: {environment: TOKEN}
"""
PROMOTE = "deploy shop --from staging --detach"


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


async def push(cluster, stack, service, version):
    repository = f"swarmlet.internal/{stack}/{service}"
    config = json.dumps({"version": version}).encode()
    manifest = {"schemaVersion": 2, "config": {"digest": compute_digest(config), "size": len(config)}}
    content = json.dumps(manifest).encode()
    for blob in (config, content):
        await cluster.agent.get(ImageServices).distributor.add(repository, blob)
    record = parse_manifest(repository, content, "", time.time())
    await cluster.submit(build_manifest_record(cluster.state, record, ["latest"]))


async def deploy(cluster, stack, version, files=None, options="", status=DeploymentStatus.HEALTHY, **environment):
    """Deploy a project with the stack's own key, token and site, and give the deployment an outcome."""
    project = {"compose.yaml": COMPOSE, "key": f"{stack}-key", "settings": version, "site/index.html": version}
    await asyncio.to_thread(write, project | {"app/Dockerfile": "FROM scratch"} | (files or {}))
    for service in ("migrate", "web", "base"):
        await push(cluster, stack, service, version)
    variables = {"TOKEN": f"{stack}-token", "SITE": f"{stack}.example.org"} | environment
    output = await cluster.run(f"deploy {stack} --detach --no-build {options}", **variables)
    assert "FAILED" not in output
    await conclude(cluster, stack, status)


async def conclude(cluster, stack, status=DeploymentStatus.HEALTHY):
    stored = cluster.state.current_deployment(stack)
    await cluster.submit(build_write(stored.value.with_status(status, cluster.agent.clocks.now()), stored))


@pytest.fixture
async def shop(cluster):
    node = Node(id=cluster.agent.node_id, name="node1", status=NodeStatus.UP, status_since=0.0)
    await cluster.submit(build_write(node, None))
    await deploy(cluster, "shop", "1")
    return cluster


def get_template(cluster, service):
    stored = cluster.state.services[service].value
    return decrypt_spec(cluster.state, cluster.agent.vault, stored.id, stored.spec).template


def list_digests(cluster, stack):
    return [get_template(cluster, f"{stack}.{name}").image.partition("@")[2] for name in ("migrate", "web")]


def read_files(cluster, service):
    contents = {}
    for file in get_template(cluster, service).files:
        version = cluster.state.tables[SECRET_VALUES].objects[file.value].value
        content = cluster.agent.vault.load_envelope(cluster.state, version).decrypt().decode()
        contents[Path(file.target).name] = version.bundle.manifest if version.bundle else content
    return contents


async def test_stack_gets_the_release_and_keeps_its_variables_and_secrets(shop):
    await deploy(shop, "staging", "2", {"compose.yaml": COMPOSE.replace("one", "two")}, options="--commit abcdef1234")

    output = await shop.run(PROMOTE)

    assert "shop gets deployment 1 of staging (commit abcdef12)." in output
    assert list_digests(shop, "shop") == list_digests(shop, "staging")
    assert find_image(shop.state, get_template(shop, "shop.web").image).repository == "swarmlet.internal/shop/web"
    assert get_template(shop, "shop.web").environment == {"SITE": "shop.example.org", "RELEASE": "two"}
    staged_site = read_files(shop, "staging.web")["site"]
    own_files = {"from_file": "shop-key", "from_variable": "shop-token"}
    assert read_files(shop, "shop.web") == own_files | {"settings": "2", "site": staged_site}
    assert "staging" not in str(load_current_source(shop.state, shop.agent.vault, "shop").variables)
    assert "from deployment 1 of staging" in await shop.run("history shop")
    assert "nothing changed" in await shop.run(PROMOTE)


async def test_last_healthy_deployment_is_promoted_and_not_the_newest_build(shop):
    await deploy(shop, "staging", "2")
    healthy_digests = list_digests(shop, "staging")
    await deploy(shop, "staging", "3", status=DeploymentStatus.FAILED)

    await shop.run(PROMOTE)

    assert list_digests(shop, "shop") == healthy_digests != list_digests(shop, "staging")
    assert read_files(shop, "shop.web")["settings"] == "2"


async def test_promotion_from_the_stack_itself_applies_its_stored_variables(shop):
    digests = list_digests(shop, "shop")
    await shop.run("env set --stack shop SITE=other.example.org")

    await shop.run("deploy shop --from shop --detach")

    assert get_template(shop, "shop.web").environment["SITE"] == "other.example.org"
    assert list_digests(shop, "shop") == digests


async def test_stack_without_a_healthy_deployment_is_refused(shop):
    await deploy(shop, "staging", "2", status=DeploymentStatus.FAILED)

    assert "staging has no healthy deployment to promote" in await shop.run(PROMOTE)
    assert list(shop.state.deployments["shop"]) == [1]


async def test_dry_run_shows_the_images_and_writes_nothing(shop):
    await deploy(shop, "staging", "2")
    revision = shop.state.revision

    plan = json.loads(await shop.run("deploy shop --from staging --dry-run -o json"))

    assert [service["image"].partition("@")[2] for service in plan["services"]] == list_digests(shop, "staging")
    assert plan["notes"] == ["shop gets deployment 1 of staging."]
    assert shop.state.revision == revision


async def test_override_files_and_env_files_stay_with_their_stacks(shop):
    compose = COMPOSE.replace("configs: [settings]", "configs: [settings]\n    env_file: app.env")
    own_files = {"compose.yaml": compose, "app.env": "MAIL=real", "own.yaml": "services: {web: {environment: {A: b}}}"}
    await deploy(shop, "shop", "1", own_files, options="-f compose.yaml -f own.yaml")
    debugging = "services: {web: {environment: {DEBUG: 'yes'}}}"
    staged_files = {"compose.yaml": compose.replace("one", "two"), "app.env": "MAIL=fake", "debug.yaml": debugging}
    await deploy(shop, "staging", "2", staged_files, options="-f compose.yaml -f debug.yaml")

    output = await shop.run(PROMOTE)

    environment = get_template(shop, "shop.web").environment
    assert environment == {"SITE": "shop.example.org", "RELEASE": "two", "MAIL": "real", "A": "b"}
    assert "It keeps its own " in output and "It does not get debug.yaml." in output


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("RELEASE: one", "RELEASE: '${PAYMENTS}'"),
        ("{file: ./key}", "{file: ./other-key}"),
        ("{environment: TOKEN}", "{environment: PAYMENTS}"),
        ("configs: [settings]", "configs: [settings]\n    env_file: other-key"),
    ],
)
async def test_value_that_only_staging_has_is_never_taken(shop, old, new):
    files = {"compose.yaml": COMPOSE.replace(old, new), "other-key": "KEY=staging-only"}
    await deploy(shop, "staging", "2", files, PAYMENTS="staging-only")

    output = await shop.run(PROMOTE)

    assert output.startswith("FAILED") and "swarmlet env set" in output and "staging-only" not in output
    assert shop.state.current_deployment("shop").value.number == 1


@pytest.mark.parametrize(
    "setting", ["env_file: .env", "environment: [TITLE]", "environment: {HEADING: '${TITLE:-changeme}'}"]
)
async def test_variable_that_only_staging_has_is_refused_until_it_is_set_or_waived(shop, setting):
    await shop.run("env set --stack staging TITLE=secret-title MAIL=fake EMPTY=")
    await shop.run("env set --stack shop MAIL=real")
    compose = COMPOSE.replace("configs: [settings]", f"configs: [settings]\n    {setting}")
    await deploy(shop, "staging", "2", {"compose.yaml": compose})

    output = await shop.run(PROMOTE)

    assert output.startswith("FAILED") and "shop has no value for TITLE, unlike staging" in output
    assert "secret-title" not in output and shop.state.current_deployment("shop").value.number == 1

    await shop.run("env unset --stack shop --use-default TITLE")
    for version in ("3", "4"):
        await deploy(shop, "staging", version, {"compose.yaml": compose})
        await shop.run(f"env set --stack shop MAIL=real{version}")
        assert "FAILED" not in await shop.run(PROMOTE)
        await conclude(shop, "shop")
    assert "secret-title" not in str(get_template(shop, "shop.web").environment)


async def test_value_that_becomes_a_variable_does_not_fall_to_its_default(shop):
    files = {"compose.yaml": COMPOSE.replace("RELEASE: one", "RELEASE: '${RELEASE:-changeme}'")}
    await deploy(shop, "staging", "2", files, RELEASE="staged")

    assert "shop has no value for RELEASE" in await shop.run(PROMOTE)


async def test_default_that_the_stack_already_runs_with_is_kept(shop):
    files = {"compose.yaml": COMPOSE.replace("RELEASE: one", "LEVEL: '${LEVEL:-info}'")}
    await deploy(shop, "shop", "1", files)
    await deploy(shop, "staging", "2", files, LEVEL="debug")

    assert "FAILED" not in await shop.run(PROMOTE)
    assert get_template(shop, "shop.web").environment["LEVEL"] == "info"


@pytest.mark.parametrize("arguments", ["[API]", "{URL: 'https://${API:-}'}"])
async def test_image_that_was_built_with_a_value_of_staging_is_refused(shop, arguments):
    files = {"compose.yaml": COMPOSE.replace("build: ./app", f"build: {{context: ./app, args: {arguments}}}")}
    await shop.run("env set --stack staging API=staging-api")
    await shop.run("env set --stack shop API=real-api")
    await deploy(shop, "staging", "2", files)

    output = await shop.run(PROMOTE)

    assert output.startswith("FAILED") and "built with other values of API than shop has" in output
    assert "-api" not in output
    await shop.run("env set --stack shop API=staging-api")
    assert "FAILED" not in await shop.run(PROMOTE)


async def test_image_that_was_built_without_the_stack_s_default_is_refused(shop):
    files = {"compose.yaml": COMPOSE.replace("build: ./app", "build: {context: ./app, args: {API: '${API:-real}'}}")}
    await deploy(shop, "shop", "1", files)
    await shop.run("env unset --stack shop --use-default API")
    await deploy(shop, "staging", "2", files, API="fake")

    assert "built with other values of API" in await shop.run(PROMOTE)


@pytest.mark.parametrize(
    ("own", "staged", "is_refused"),
    [
        ("web: {build: {args: {API: real}}}", "web: {build: {args: {API: fake}}}", True),
        ("web: {build: {target: live}}", "web: {init: true}", True),
        ("web: {init: true}", "web: {<<: {build: {target: debug}}}", True),
        (
            "web: {extends: base}, base: {profiles: [never], build: {context: ./app, target: live}}",
            "web: {extends: base}, base: {profiles: [never], build: {context: ./app, target: debug}}",
            True,
        ),
        ("web: {build: {target: live}}", "web: {build: {target: live}, init: true}", False),
    ],
)
async def test_image_that_only_one_stack_s_files_configure_is_refused(shop, own, staged, is_refused):
    for stack, version, text in (("shop", "1", own), ("staging", "2", staged)):
        files = {f"{stack}.yaml": f"services: {{{text}}}"}
        await deploy(shop, stack, version, files, options=f"-f compose.yaml -f {stack}.yaml --profile never")

    output = await shop.run(PROMOTE)

    assert output.startswith("FAILED") == is_refused
    assert ("web with other settings than shop, because of staging.yaml, shop.yaml" in output) == is_refused


async def test_own_release_without_an_unset_variable_gets_the_ordinary_refusal(shop):
    await shop.run("env set --stack shop OLD=1 OTHER=2")
    compose = COMPOSE.replace("configs: [settings]", "configs: [settings]\n    env_file: .env")
    await deploy(shop, "shop", "2", {"compose.yaml": compose})
    await shop.run("env unset --stack shop OLD --yes")

    assert "shop would lose the values of OLD" in await shop.run("deploy shop --from shop --detach")


async def test_own_release_is_refused_after_a_change_that_its_image_lacks(shop):
    await shop.run("env set --stack shop API=old")
    files = {"compose.yaml": COMPOSE.replace("build: ./app", "build: {context: ./app, args: [API]}")}
    await deploy(shop, "shop", "2", files)
    await shop.run("env set --stack shop API=new")

    assert "built with other values of API" in await shop.run("deploy shop --from shop --detach")


async def test_new_stack_takes_its_stored_variables(cluster):
    node = Node(id=cluster.agent.node_id, name="node1", status=NodeStatus.UP, status_since=0.0)
    await cluster.submit(build_write(node, None))
    await deploy(
        cluster, "staging", "2", {"compose.yaml": COMPOSE.replace("{file: ./key}", "{environment: KEY}")}, KEY="k"
    )
    await cluster.run("env set --stack shop SITE=new.example.org TOKEN=new-token KEY=new-key")

    assert "FAILED" not in await cluster.run(PROMOTE)
    assert get_template(cluster, "shop.web").environment["SITE"] == "new.example.org"
    assert read_files(cluster, "shop.web")["from_variable"] == "new-token"


async def test_variable_that_names_another_image_is_refused(shop):
    files = {"compose.yaml": COMPOSE.replace("services:", "services:\n  cache: {image: 'cache:${VERSION}'}")}
    await deploy(shop, "shop", "1", files, VERSION="1")
    await deploy(shop, "staging", "2", files, VERSION="2")

    assert "cache runs cache:2 in staging, but would run cache:1" in await shop.run(PROMOTE)


async def test_built_service_that_staging_does_not_run_is_refused(shop):
    files = {"compose.yaml": COMPOSE.replace("migrate: *app", "migrate: {<<: *app, profiles: [live]}")}
    await deploy(shop, "shop", "1", files, options="--profile live")
    await deploy(shop, "staging", "2", files)

    assert "staging has no image for migrate, which shop builds" in await shop.run(PROMOTE)


async def test_file_that_a_release_deletes_from_a_volume_is_a_risk(shop):
    files = {"compose.yaml": COMPOSE.replace("./site:/site:ro", "./media:/media:rw"), "media/a": "a", "media/b": "b"}
    await deploy(shop, "shop", "1", files, options="--no-snapshot")
    await asyncio.to_thread(Path("media/b").unlink)
    await deploy(shop, "staging", "2", {"compose.yaml": files["compose.yaml"]}, options="--no-snapshot")

    plan = json.loads(await shop.run("deploy shop --from staging --dry-run -o json"))

    assert [path["deleted"] for path in plan["sent_paths"]] == [["b"]]
    assert "deletes-files" in [risk["kind"] for risk in plan["risks"]]


async def test_caller_must_be_a_deployer_of_both_stacks(tmp_path):
    async with a_guarded_api(tmp_path) as api:
        token = await api.issue("deployer", "shop")

        status, _ = await api.ask(token, "POST /v1/stacks/shop/promotions", json={"source": "bank"})

    assert status == 403
