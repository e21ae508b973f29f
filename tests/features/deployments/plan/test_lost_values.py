"""No deploy silently goes without a variable, or with a value that `.env` has cut or that the user has replaced."""

import asyncio
import secrets
import shutil
import subprocess
from pathlib import Path

import pytest

from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import StackName
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission import AdmissionError
from tests.api.api_builders import NODE
from tests.features.deployments.deployment_builders import plan_again
from tests.features.stacks.routes.test_variables import Cluster, cluster

__all__ = ["cluster"]

VALUE = "4f9c2a71b04e11d8"
DEPLOY = "deploy --detach"


def write(files: dict[str, str | None]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        if text is None:
            Path(name).unlink()
        else:
            Path(name).write_text(text)


def a_stack(keys: str, rest: str = "") -> str:
    return f"name: shop\nservices:\n  web:\n    image: web:1\n    {keys}\n{rest}"


async def deploy(cluster: Cluster, **environment: str) -> None:
    output = await cluster.run(DEPLOY, **environment)
    assert not output.startswith("FAILED"), output


async def assert_loses(cluster: Cluster, names: str = "KEY", **environment: str) -> None:
    before = cluster.environment
    output = await cluster.run(DEPLOY, **environment)
    assert f"would lose the values of {names}, which" in output and VALUE not in output
    assert cluster.environment == before


async def test_missing_secret_of_a_ci_job_is_no_empty_password(cluster: Cluster) -> None:
    """A CI system passes a secret that it lacks as an empty variable."""
    write({"compose.yaml": a_stack("environment: {A: '${KEY}', B: '${OPTIONAL-default}'}")})

    assert "needs a value for KEY" in await cluster.run(DEPLOY, KEY="", OPTIONAL="")
    assert not cluster.state.services

    write({".env": f"KEY={VALUE}"})
    await deploy(cluster, KEY="", OPTIONAL="")
    assert cluster.environment == {"A": VALUE, "B": ""}


async def test_empty_shell_variable_hides_no_stored_value(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("environment: {A: '${KEY:-changeme}'}")})
    await cluster.run(f"env set KEY={VALUE}")

    await deploy(cluster, KEY="")

    assert cluster.environment == {"A": VALUE}


async def test_deploy_without_dot_env_changes_no_key_version_or_address(cluster: Cluster) -> None:
    keys = 'ports: ["${BIND:-0.0.0.0}:8080:80"]\n    environment: {SECRET_KEY: "${SECRET_KEY:-changeme}"}'
    compose = a_stack(keys).replace("web:1", "shop/web:${TAG:-latest}")
    write({"compose.yaml": compose, ".env": f"TAG=1.4\nBIND=127.0.0.1\nSECRET_KEY={VALUE}\n"})
    await deploy(cluster)
    write({".env": None})

    await assert_loses(cluster, "BIND, SECRET_KEY, TAG")
    assert "--use-default BIND SECRET_KEY TAG" in await cluster.run("plan")
    response = await cluster.api.put("/v1/stacks/shop", json={"compose": compose})
    assert "would lose the values of BIND, SECRET_KEY, TAG" in await response.text()


@pytest.mark.parametrize(
    ("keys", "fallback"),
    [
        ("environment: {A: '${KEY:-changeme}'}", {"A": "changeme"}),
        ("environment: {A: '${KEY-changeme}'}", {"A": "changeme"}),
        ("environment: {A: '${KEY:+--password=$KEY}'}", {"A": ""}),
        ("environment: {A: '${OTHER:-${KEY:-changeme}}'}", {"A": "changeme"}),
        ("environment: [KEY]", {}),
        ("env_file: web.env", {"A": "changeme"}),
    ],
)
async def test_default_is_used_only_on_request(cluster: Cluster, keys: str, fallback: dict) -> None:
    write({"compose.yaml": a_stack(keys), "web.env": "A=${KEY:-changeme}\n"})
    await deploy(cluster, KEY=VALUE)

    await assert_loses(cluster)
    await assert_loses(cluster, KEY="")  # a CI system's missing secret
    await cluster.run("env unset --use-default KEY")
    await deploy(cluster)
    assert cluster.environment == fallback

    # The request has applied to that deploy only.
    await deploy(cluster, KEY=VALUE)
    await assert_loses(cluster)


async def test_reference_within_dot_env_keeps_its_value(cluster: Cluster) -> None:
    dot_env = "LOGIN=shop:${KEY:-changeme}\nURL=postgres://${LOGIN}@db\n"
    write({"compose.yaml": a_stack("environment: [URL]"), ".env": dot_env})
    await deploy(cluster, KEY=VALUE)
    await assert_loses(cluster)

    # An edit in the dashboard has no `.env`, and must not make the cluster forget the reference.
    source = await (await cluster.api.get("/v1/stacks/shop/source")).json()
    edit = {"compose": a_stack("environment: [URL, B=1]"), "edits": source["version"]}
    assert (await cluster.api.put("/v1/stacks/shop", json=edit)).ok

    await assert_loses(cluster)


async def test_secret_is_not_emptied_by_its_variable(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("secrets: [key]", "secrets: {key: {environment: KEY}}")})
    await deploy(cluster, KEY=VALUE)

    await assert_loses(cluster, KEY="")
    assert await cluster.run("secret reveal shop:key") == VALUE


async def test_included_project_keeps_the_values_of_its_dot_env(cluster: Cluster) -> None:
    included = a_stack("environment: {A: '${KEY:-changeme}'}")
    write({"compose.yaml": "name: shop\ninclude: [web/compose.yaml]\n", "web/compose.yaml": included})
    write({"web/.env": f"KEY={VALUE}\n"})
    await deploy(cluster)
    write({"web/.env": None})

    await assert_loses(cluster)


@pytest.mark.parametrize("text", [None, "", "KEY=\nOTHER=1\n"])
async def test_optional_env_file_may_not_vanish_or_be_emptied(cluster: Cluster, text: str | None) -> None:
    write({"compose.yaml": a_stack("env_file: [{path: web.env, required: false}]\n    environment: [OTHER=2]")})
    write({"web.env": f"KEY={VALUE}\nOTHER=1\nEMPTY=\n"})
    await deploy(cluster)
    write({"web.env": text})

    await assert_loses(cluster)


async def test_line_of_an_env_file_may_be_deleted_but_not_be_missing_from_a_copy(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write({"compose.yaml": a_stack("env_file: web.env"), "web.env": f"KEY={VALUE}\nOLD=1\nOTHER=1\n"})
    await deploy(cluster)
    write({"web.env": f"KEY={VALUE}\nOTHER=1\n"})
    await deploy(cluster)
    assert "OLD" not in cluster.environment

    monkeypatch.chdir(shutil.copytree(".", tmp_path / "laptop"))
    write({"web.env": "OTHER=1\n"})
    await assert_loses(cluster)


async def test_stored_variables_stand_in_only_for_all_of_dot_env(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("env_file: .env"), ".env": f"KEY={VALUE}\nOTHER=1\n"})
    await deploy(cluster)
    write({".env": None})
    await cluster.run("env set OTHER=1")
    await assert_loses(cluster)

    await cluster.run(f"env set KEY={VALUE}")
    await deploy(cluster)
    await cluster.run("env unset KEY --yes")
    await assert_loses(cluster)


async def test_stored_value_is_not_lost_by_unset_or_by_an_empty_line(cluster: Cluster) -> None:
    compose = a_stack("environment: {A: '${KEY:-changeme}'}")
    write({"compose.yaml": compose, "example.env": "# Fill this in.\nKEY=\n"})
    await cluster.run(f"env set KEY={VALUE}")
    await deploy(cluster)
    assert "another value is stored for KEY (line 2)" in await cluster.run("env set --file example.env")

    await cluster.run("env unset KEY --yes")
    await assert_loses(cluster)
    source = await (await cluster.api.get("/v1/stacks/shop/source")).json()
    response = await cluster.api.put("/v1/stacks/shop", json={"compose": compose, "edits": source["version"]})
    assert "would lose the values of KEY" in await response.text()

    await cluster.run("env set --file example.env")
    await assert_loses(cluster)
    await cluster.run("env set KEY=")
    await deploy(cluster)
    assert cluster.environment == {"A": "changeme"}


async def test_removed_stack_needs_its_values_again_while_its_volumes_exist(cluster: Cluster) -> None:
    keys = "volumes: ['data:/data']\n    environment: {A: '${KEY:-changeme}'}"
    write({"compose.yaml": a_stack(keys, "volumes: {data: {x-swarmlet: {snapshot: false}}}")})
    await deploy(cluster, KEY=VALUE)
    volume = Volume(name="shop_data", id="data", stack="shop", node=NODE, created_at=0, is_provisioned=True)
    await cluster.submit(build_write(volume, None))
    assert "variables" not in await cluster.run("rm shop --yes")

    assert "would lose the values of KEY," in await cluster.run(DEPLOY)
    await deploy(cluster, KEY=VALUE)


async def test_source_that_is_too_large_to_store_keeps_its_values_too(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("environment: {A: '${KEY:-changeme}'}", f"# {secrets.token_hex(300_000)}")})
    await deploy(cluster, KEY=VALUE)
    assert not cluster.state.deployments[StackName("shop")][1].value.source

    await assert_loses(cluster)
    await cluster.run("env unset --use-default KEY")
    await deploy(cluster)
    assert cluster.environment == {"A": "changeme"}


async def test_held_deployment_does_not_lose_a_variable_that_is_unset_meanwhile(cluster: Cluster) -> None:
    compose = a_stack("environment: {A: '${KEY:-changeme}'}")
    await cluster.run(f"env set --stack shop KEY={VALUE}")
    await cluster.api.put("/v1/stacks/shop", json={"compose": compose + "  db: {image: 'db:1'}"})
    await cluster.api.put("/v1/stacks/shop", json={"compose": compose})
    deployments = cluster.state.deployments[StackName("shop")]
    risks = [risk.id for risk in deployments[2].value.unapproved_risks]
    assert deployments[2].value.status is DeploymentStatus.HELD
    await cluster.run("env unset --stack shop KEY --yes")

    await cluster.api.post("/v1/stacks/shop/deployments/2/approvals", json={"risks": risks})
    with pytest.raises(AdmissionError, match="would lose the values of KEY,"):
        await plan_again(cluster.agent, cluster.state.deployments[StackName("shop")][2].value)

    assert cluster.environment == {"A": VALUE}


async def test_harmless_changes_need_no_request(cluster: Cluster) -> None:
    debug = "  debug: {image: 'debug:${TOOL:-1}', profiles: [debug], user: $NEVER}\nx-unused: $NEVER\n"
    write({"compose.yaml": a_stack("environment: {A: '${PORT:-80}', B: '${NEVER:-b}', C: $OLD}", debug)})
    await deploy(cluster, PORT="8080", TOOL="2", OLD="1")

    # One value has become the default, one is not used any more, and one only by an inactive service.
    write({"compose.yaml": a_stack("environment: {A: '${PORT:-8080}', B: '${NEVER:-c}'}", debug)})
    await deploy(cluster)

    assert cluster.environment == {"A": "8080", "B": "c"}


async def test_unset_variable_is_empty_only_on_request(cluster: Cluster) -> None:
    compose = a_stack("environment: {A: '${PW}', B: $ZONE}", "#  db: {image: 'db:1', environment: [A=$ROLE]}\n")
    write({"compose.yaml": compose})

    output = await cluster.run(DEPLOY)
    assert "compose.yaml:5:22: stack shop needs a value for PW, ZONE" in output
    assert "env set --stack shop PW= ZONE='" in output and not cluster.state.services

    write({".env": f"PW={VALUE}\nZONE=\n"})
    await deploy(cluster)
    write({".env": f"PW={VALUE}\n"})
    await deploy(cluster)  # it runs with that variable empty already
    write({"compose.yaml": compose.replace("#", "")})
    assert "needs a value for ROLE," in await cluster.run(DEPLOY)
    write({"compose.yaml": compose + "  db: {image: 'db:1', environment: [A=$ZONE]}\n"})
    assert "needs a value for ZONE," in await cluster.run(DEPLOY)


@pytest.mark.parametrize("line", ["KEY=k7$Qz9vLm2x", "KEY=$Qz9vLm2x", 'PART="k7$Qz9vLm2x"\nKEY=db:${PART}'])
async def test_every_entrance_refuses_a_value_that_a_dollar_sign_cuts(cluster: Cluster, line: str) -> None:
    write({"compose.yaml": a_stack("environment: {A: $KEY}"), ".env": line, "web.env": line})
    commands = [DEPLOY, "plan", "config", "config --quiet", "env set --file .env"]
    outputs = [await cluster.run(command) for command in commands]
    outputs.append(await (await cluster.api.patch("/v1/stacks/shop/env", json={"env_file": line})).text())
    write({"compose.yaml": a_stack("env_file: web.env"), ".env": None})
    outputs.append(await cluster.run(DEPLOY))
    request = {"compose": a_stack("env_file: web.env"), "files": {"web.env": line}}
    outputs.append(await (await cluster.api.put("/v1/stacks/shop", json=request)).text())

    for output in outputs:
        assert "is not set above" in output and "put the value in single quotes" in output
        assert "Qz9vLm2x" not in output
    assert not cluster.state.services and not await cluster.reveal()


async def test_dollar_sign_is_fine_in_quotes_in_an_unused_line_and_before_a_stored_name(cluster: Cluster) -> None:
    dot_env = "A='k7$Qz9v'\nUNUSED=$Xk29\nB=db:$KEY\n"
    write({"compose.yaml": a_stack("environment: [A, B]"), ".env": dot_env})
    await cluster.run("env set KEY=stored")

    await deploy(cluster)

    assert cluster.environment == {"A": "k7$Qz9v", "B": "db:stored"}


@pytest.mark.parametrize("keys", ["environment: [KEY]", "env_file: .env"])
async def test_dot_env_that_was_edited_after_it_was_stored_is_refused(cluster: Cluster, keys: str) -> None:
    write({"compose.yaml": a_stack(keys), ".env": "KEY=old\n"})
    await cluster.run("env set --file .env")
    await deploy(cluster)
    write({".env": f"# Rotated.\nKEY={VALUE}\n"})

    output = await cluster.run(DEPLOY)

    assert ".env:2:1: KEY: this line and the variable that is stored with the stack shop have different" in output
    assert VALUE not in output and cluster.environment == {"KEY": "old"}
    await cluster.run("env set --file .env")
    await deploy(cluster)
    assert cluster.environment == {"KEY": VALUE}


@pytest.mark.needs("git")
async def test_stored_variable_overrides_the_defaults_that_are_committed(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("environment: [KEY]"), ".env": "KEY=development\n"})
    await asyncio.to_thread(subprocess.run, "git init -q && git add .env", shell=True, check=True)
    await cluster.run(f"env set KEY={VALUE}")

    await deploy(cluster)

    assert cluster.environment == {"KEY": VALUE}


async def test_saved_source_and_variables_are_exact(cluster: Cluster) -> None:
    content = "configs:\n  c:\n    content: |\r\n      all:\n      \techo hi"
    compose = a_stack("configs: [c]\n    environment:\n      TITLE: 5\xa0€ \U0001f468\u200d\U0001f527", content)
    write({"compose.yaml": compose})
    values = {"A": " two  spaces\t", "B": "it's $5\\\n#\x1b[2J\"", "C": "", "D": "5\xa0€"}
    await cluster.api.patch("/v1/stacks/shop/env", json={"values": values})
    await deploy(cluster)

    # The test runner turns CRLF into LF.
    assert await cluster.run("history --source --reveal --file compose.yaml") == compose.replace("\r", "")
    write({"saved.env": await cluster.run("env ls --reveal")})
    await cluster.run("env set --stack copy --file saved.env")
    assert await cluster.reveal("copy") == values


async def test_plan_prints_a_value_on_one_line_without_control_characters(cluster: Cluster) -> None:
    write({"compose.yaml": a_stack("environment: {PS1: a}")})
    await deploy(cluster)
    write({"compose.yaml": a_stack(r'environment: {PS1: "\e]0;title\a\e[8m\nshop: nothing to do"}')})

    output = await cluster.run("plan")

    assert "a -> (hidden)" in output and "\x1b" not in output

    # Only a value that the file spells out is shown.
    write({"compose.yaml": a_stack("environment:\n      PS1: |-\n        b\u202e\n        shop: nothing to do")})
    output = await cluster.run("plan")

    assert r"a -> b\u202e\nshop: nothing to do" in output and "\u202e" not in output
