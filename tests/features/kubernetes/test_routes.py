"""`GET /v1/stacks/X/export/kubernetes` and `swarmlet kubernetes export`, from an agent and from files."""

import asyncio
import gzip
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from aiohttp.test_utils import TestClient
from msgspec.structs import replace
from typer.testing import CliRunner

from swarmlet.api.agent_context import AGENT
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.services import ImageServices
from swarmlet.features.kubernetes.export import export_stack
from swarmlet.main.cli import app
from swarmlet.model.ids import StackName
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.transaction import build_write
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import Volume
from tests.api.api_builders import a_single_node_agent, an_api, cli_environment
from tests.features.images.layer_builders import ACCOUNTS, a_layer, push_image

COMPOSE = (
    "services:\n  web: {image: web:1, ports: ['8080:80'], init: true, secrets: [key]}\nsecrets: {key: {file: key}}\n"
)
SECRET = "aHVudGVyMg=="


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[TestClient[Any, Any]]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await agent.consensus.read_barrier()
        yield client


async def test_a_deployed_stack_is_exported_without_contents_of_secrets(api: TestClient[Any, Any]) -> None:
    await api.put("/v1/stacks/shop", json={"compose": COMPOSE, "contents": {"key": SECRET}})

    view = await (await api.get("/v1/stacks/shop/export/kubernetes")).json()
    environment = cli_environment(api)
    shown = await asyncio.to_thread(CliRunner().invoke, app, ["kubernetes", "export", "shop"], env=environment)

    assert list(yaml.safe_load_all(shown.stdout)) == view["documents"]
    assert {document["kind"] for document in view["documents"]} == {"Secret", "NetworkPolicy", "Service", "Deployment"}
    assert {note["key"] for note in view["notes"]} >= {"init", "image"}
    assert "secret shop:key to Secret web-secrets, key key" in shown.stderr
    assert "  web: init: has no Kubernetes equivalent" in shown.stderr
    assert "#   web: init: has no Kubernetes equivalent" in shown.stdout
    assert SECRET not in shown.output


async def deploy_and_export(api: TestClient[Any, Any], compose: str, query: str = "") -> Any:
    response = await api.put("/v1/stacks/shop", json={"compose": compose})
    assert response.ok, await response.text()
    return await (await api.get(f"/v1/stacks/shop/export/kubernetes?{query}")).json()


async def test_users_probes_and_volumes_come_from_the_image(api: TestClient[Any, Any]) -> None:
    layers = a_layer({"etc/passwd": "app:x:5:5::/:"}), a_layer(ACCOUNTS)
    await push_image(api, "web", *layers, Healthcheck={"Test": ["CMD", "ok"], "Retries": 9}, Volumes={"/data": {}})
    compose = "services: {web: {image: swarmlet.internal/shop/web, user: app, group_add: [staff], cpus: 2}}"

    view = await deploy_and_export(api, compose, "registry=r.example/acme/&storage_class=fast")

    workload = view["documents"][-1]["spec"]
    (container,), (image,) = workload["template"]["spec"]["containers"], view["images"]
    assert container["securityContext"].items() >= {"runAsUser": 1000, "runAsGroup": 1001}.items()
    assert workload["template"]["spec"]["securityContext"]["supplementalGroups"] == [50]
    assert (container["readinessProbe"]["failureThreshold"], container["resources"]["requests"]) == (9, {"cpu": "0"})
    assert workload["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"
    assert container["image"] == image["target"] == f"r.example/acme/shop/web:latest-{image['source'][-64:][:12]}"
    assert workload["template"]["spec"]["initContainers"][-1]["command"][-2:] == ["", "1000:1001"], "it has no /data"
    assert "# Breaks" not in view["text"]


async def test_a_second_export_does_not_read_the_layers_again(api: TestClient[Any, Any]) -> None:
    await push_image(api, "web", layer := a_layer(ACCOUNTS))
    first = await deploy_and_export(api, "services: {web: {image: swarmlet.internal/shop/web, user: app}}")
    blob = gzip.compress(layer, 1, mtime=0)
    stored = api.app[AGENT].get(ImageServices).store.path_of(compute_digest(blob))
    stored.unlink()
    stored.write_bytes(b"x" * len(blob))

    assert await (await api.get("/v1/stacks/shop/export/kubernetes")).json() == first


@pytest.mark.parametrize(
    "top",
    [a_layer({"etc/.wh.passwd": ""}), a_layer({"etc/.wh..wh..opq": ""}), b"junk"],
    ids=["deleted", "hidden", "damaged"],
)
async def test_a_user_is_not_guessed_from_a_lower_layer(api: TestClient[Any, Any], top: bytes) -> None:
    await push_image(api, "web", a_layer(ACCOUNTS), top)

    view = await deploy_and_export(api, "services: {web: {image: swarmlet.internal/shop/web, user: app}}")

    assert "Deployment" not in {document["kind"] for document in view["documents"]}
    assert ("a layer is damaged" in view["text"]) is (top == b"junk")


async def test_every_volume_is_listed_with_a_claim_of_its_own(api: TestClient[Any, Any]) -> None:
    db = "{image: x, volumes: ['d:/d', /anonymous], deploy: {replicas: 2}, x-swarmlet: {volume_mode: per-replica}}"
    await deploy_and_export(api, f"services: {{db: {db}}}\nvolumes: {{d: }}")
    consensus = api.app[AGENT].consensus
    slots = {claim.name: claim.slot for own in VolumeUsage(consensus.replica.state).claims.values() for claim in own}
    for name, slot in (slots | {"shop_d~3": 3, "shop_unused": 0}).items():
        volume = Volume(name=name, id=name, stack="shop", node="n", created_at=0, slot=slot)
        await consensus.submit(build_write(volume, None))

    view = await (await api.get("/v1/stacks/shop/export/kubernetes")).json()

    claims = {volume["volume"]: volume["claim"] for volume in view["volumes"]}
    assert (claims.pop("shop_unused"), len(claims)) == ("", 5)
    assert re.fullmatch(r"shop-d-\w+-db-3", claims["shop_d~3"])
    exported = [item["metadata"]["name"] for item in view["documents"] if item["kind"] == "PersistentVolumeClaim"]
    assert sorted(claims.values()) == sorted(exported)


async def test_an_export_ignores_changes_made_while_it_reads_images(api: TestClient[Any, Any]) -> None:
    await push_image(api, "web", a_layer(ACCOUNTS))
    await deploy_and_export(api, "services: {web: {image: swarmlet.internal/shop/web}}")
    agent = api.app[AGENT]
    snapshot = replace(agent.take_snapshot(), state=agent.consensus.replica.state.copy())
    await agent.consensus.submit(build_write(Volume(name="late", id="v", stack="shop", node="n", created_at=0), None))
    for prefix, table in agent.consensus.replica.state.tables.items():
        asyncio.get_running_loop().call_soon(snapshot.state.tables[prefix].copy_from, table)

    view = await export_stack(agent, snapshot, StackName("shop"), ExportOptions())

    assert "late" in snapshot.state.volumes and not view.volumes


async def test_a_mounted_directory_is_listed_without_its_contents(api: TestClient[Any, Any], tmp_path: Path) -> None:
    (tmp_path / "conf/sub").mkdir(parents=True)
    (tmp_path / "conf/sub/a.conf").write_text("hunter2")
    (tmp_path / "compose.yaml").write_text("services: {web: {image: x, volumes: ['./conf:/conf:ro']}}")
    deploy = f"deploy shop --detach -f {tmp_path}/compose.yaml"
    assert (await asyncio.to_thread(CliRunner().invoke, app, deploy, env=cli_environment(api))).exit_code == 0

    view = await (await api.get("/v1/stacks/shop/export/kubernetes")).json()

    assert [(file["path"], file["key"]) for file in view["files"]] == [("sub/a.conf", "a.conf")]
    assert "hunter2" not in str(view)


async def test_an_environment_that_is_stored_encrypted_is_exported_decrypted(api: TestClient[Any, Any]) -> None:
    await api.put("/v1/stacks/shop", json={"compose": "services: {web: {image: 'web:1', environment: {A: plain}}}"})

    assert not any(b"plain" in stored.value for stored in api.app[AGENT].consensus.store.scan(""))
    assert "plain" in await (await api.get("/v1/stacks/shop/export/kubernetes")).text()


async def test_stack_inspect_shows_the_deployed_settings(api: TestClient[Any, Any]) -> None:
    web = {
        "image": "web:1",
        "environment": {"PASSWORD": "hunter2", "EMPTY": "", "MOTTO": "a\nb"},
        "networks": ["back"],
        "ports": ["8080:80"],
        "deploy": {"resources": {"limits": {"cpus": "0.05"}}},
    }
    await api.put("/v1/stacks/shop", json={"compose": yaml.dump({"services": {"web": web}, "networks": {"back": {}}})})

    shown = await asyncio.to_thread(CliRunner().invoke, app, "inspect shop --settings", env=cli_environment(api))

    assert set(shown.stdout.splitlines()) >= {
        "shop.web",
        "  deploy.resources.limits.cpus: 0.05",
        "  environment.PASSWORD: (hidden)",
        '  environment.EMPTY: ""',
        "  environment.MOTTO: a\\nb",
        "  networks.shop_back: []",
        "  ports.8080.target: 80",
    }


async def test_unknown_stack_returns_404(api: TestClient[Any, Any]) -> None:
    response = await api.get("/v1/stacks/none/export/kubernetes")

    assert response.status == 404
    assert "there is no stack 'none'" in (await response.json())["detail"]


def test_files_are_exported_without_an_agent(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("hunter2")
    (tmp_path / "compose.yaml").write_text(f"name: market\n{COMPOSE}")

    done = CliRunner().invoke(app, ["kubernetes", "export", "-f", str(tmp_path / "compose.yaml")])

    documents = list(yaml.safe_load_all(done.stdout))
    assert done.exit_code == 0
    assert {document["metadata"]["labels"]["app.kubernetes.io/part-of"] for document in documents} == {"market"}
    (secret,) = (document for document in documents if document["kind"] == "Secret")
    assert secret["data"] == {"key": SECRET}


PODS = """
services:
  web: {image: x, x-swarmlet: {pod: front}, depends_on: {setup: {condition: service_completed_successfully}}}
  side: {image: x, x-swarmlet: {pod: front}}
  setup: {image: x}
"""


async def test_files_are_exported_as_a_deploy_would_store_them(api: TestClient[Any, Any], tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(PODS)
    await api.put("/v1/stacks/shop", json={"compose": PODS})
    view = await (await api.get("/v1/stacks/shop/export/kubernetes")).json()

    arguments = ["kubernetes", "export", "shop", "-f", str(tmp_path / "compose.yaml")]
    done = await asyncio.to_thread(CliRunner().invoke, app, arguments)

    exported = list(yaml.safe_load_all(done.stdout))
    assert without_revisions(exported) == without_revisions(view["documents"])


def without_revisions(documents: object) -> str:
    """Strip revision hashes: a deployed stack's hashes hide its contents, so they differ from a file's."""
    return re.sub(r'"swarmlet/revision": "[\w.]+"|setup-\w{6}', "", json.dumps(documents))


def test_services_that_deploy_would_reject_are_not_exported(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(PODS.replace("{image: x, x", "{image: x, deploy: {replicas: 2}, x", 1))

    done = CliRunner().invoke(app, ["kubernetes", "export", "-f", str(tmp_path / "compose.yaml")])

    assert done.exit_code == 1
    assert "use the same number for both" in str(done.exception)


def test_invalid_file_is_rejected_with_line_and_column(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services:\n  web: {image: x, prots: []}\n")

    done = CliRunner().invoke(app, ["kubernetes", "export", "-f", str(tmp_path / "compose.yaml")])

    assert done.exit_code == 1
    assert "compose.yaml:2:19" in str(done.exception)


def test_nothing_to_export_is_a_usage_error() -> None:
    assert CliRunner().invoke(app, ["kubernetes", "export"]).exit_code == 2
