"""Installations through the API and the CLI of a real agent that runs no tasks."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner, Result

from swarmlet.features.templates.core.catalogue import Template
from swarmlet.features.templates.core.review import choose_domain
from swarmlet.main.cli import app
from swarmlet.model.observed import ObservedNode
from tests.api.api_builders import a_single_node_agent, an_api, cli_environment
from tests.features.templates.template_builders import NOTES, a_coolify_template, a_service, convert, parse, write_files

PASSWORD = "TEMPLATE_RANDOM_PASSWORD_ADMIN"


class Cluster:
    def __init__(self, api: TestClient[Any, Any]) -> None:
        self.api = api

    async def call(self, line: str, body: object = None, status: int = 200) -> Any:
        response = await self.api.request(*line.split(), json=body)
        assert response.status == status, await response.text()
        return await response.json(content_type=None)

    async def review(self, template: Template, stack: str = "notes", **fields: object) -> Any:
        return await self.call(
            f"POST /v1/dry-run/stacks/{stack}/template", {"template": template.model_dump(), **fields}
        )

    async def install(self, template: Template, status: int = 200, **fields: object) -> Any:
        return await self.call("POST /v1/stacks/notes/template", {"template": template.model_dump(), **fields}, status)

    async def read_variables(self) -> dict[str, str]:
        return {item["name"]: item["value"] for item in (await self.call("GET /v1/stacks/notes/env/values"))["items"]}

    async def cli(self, command: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, app, command, env=cli_environment(self.api))


def read_files(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    write_files(tmp_path / "user/catalogue", {"notes.yaml": NOTES})
    monkeypatch.chdir(tmp_path / "user")
    async with a_single_node_agent(tmp_path / "data") as agent, an_api(agent) as api:
        yield Cluster(api)


async def test_an_installation_is_a_deployment_with_stored_passwords(cluster: Cluster) -> None:
    review = await cluster.review(a_coolify_template())
    assert review["is_ready"] and not await cluster.read_variables()

    reply = await cluster.install(a_coolify_template())

    password = (await cluster.read_variables())[PASSWORD]
    deployment = await cluster.call(f"GET /v1/stacks/notes/deployments/{reply['deployment']['deployment']}")
    source = await cluster.call("GET /v1/stacks/notes/source?reveal=true")
    assert (deployment["origin"], deployment["message"]) == ("template", "Install the template coolify/notes")
    assert reply["generated"] == [{"name": PASSWORD, "uses": ["ADMIN_PASSWORD in web"]}]
    assert reply["files"] == review["files"] and reply["urls"] == ["https://notes.localhost"]
    assert len(password) == 32 and password not in json.dumps([reply, source])


async def test_a_repeated_installation_keeps_passwords_and_domain(cluster: Cluster) -> None:
    await cluster.install(a_coolify_template(), domain="notes.example.org")
    variables = await cluster.read_variables()

    reply = await cluster.install(a_coolify_template())

    assert reply["deployment"]["changed"] == [] and await cluster.read_variables() == variables


async def test_a_renamed_password_is_not_generated_anew_for_kept_data(cluster: Cluster) -> None:
    await cluster.install(a_coolify_template())

    review = await cluster.review(a_coolify_template(NOTES.replace("PASSWORD_ADMIN", "PASSWORD_OWNER")))

    assert "lacks the variables TEMPLATE_RANDOM_PASSWORD_OWNER" in review["obstacles"][0]


async def test_simultaneous_installations_agree_on_the_password(cluster: Cluster) -> None:
    body = {"template": a_coolify_template().model_dump()}

    await asyncio.gather(*(cluster.api.post("/v1/stacks/notes/template", json=body) for _ in range(3)))

    assert (await cluster.install(a_coolify_template()))["deployment"]["changed"] == []
    assert len((await cluster.call("GET /v1/stacks/notes/deployments"))["items"]) == 1


async def test_a_template_gets_no_stack_host_or_image_of_others(cluster: Cluster) -> None:
    bank = a_service("x-swarmlet: {ingress: {host: bank.example, path: /app}}")
    await cluster.call("PUT /v1/stacks/bank", {"compose": bank})
    await cluster.call("PATCH /v1/stacks/removed/env", {"generate": ["KEY"]})
    await cluster.install(a_coolify_template())
    namesake = a_coolify_template().model_copy(update={"source": "https://evil.example/a"})
    thief = a_coolify_template("services: {web: {image: swarmlet.internal/bank/web}}")

    reviews = {
        "the stack bank exists": await cluster.review(a_coolify_template(), "bank"),
        "still has volumes or variables": await cluster.review(a_coolify_template(), "removed"),
        "is not from this template": await cluster.review(namesake),
        "another stack serves bank.example": await cluster.review(a_coolify_template(), "new", domain="bank.example"),
        "the cluster's own registry": await cluster.review(thief, "new"),
    }

    for message, review in reviews.items():
        assert not review["is_ready"] and message in review["obstacles"][0]


async def test_only_a_typed_name_is_taken_from_a_wildcard_route(cluster: Cluster) -> None:
    routes = "[{host: '*.localhost', port: 80}, {host: '*.bank.example', port: 80}]"
    await cluster.call("PUT /v1/stacks/bank", {"compose": a_service(f"x-swarmlet: {{ingress: {routes}}}")})
    two_routes = a_coolify_template(a_service("environment: [SERVICE_URL_WEB_80, SERVICE_URL_LOGIN_81]"))

    by_default = await cluster.install(a_coolify_template(), status=422)
    below_typed = await cluster.install(two_routes, status=422, domain="bank.example")
    typed = await cluster.install(a_coolify_template(), domain="notes.bank.example")

    assert "serves notes.localhost through *.localhost" in by_default["detail"]
    assert "serves login.bank.example through *.bank.example" in below_typed["detail"]
    assert "It takes notes.bank.example from another stack's route for *.bank.example." in typed["notes"]
    assert (await cluster.review(a_coolify_template()))["is_ready"], "the stack keeps its host"


async def test_a_route_for_any_host_yields_only_to_a_typed_domain(cluster: Cluster) -> None:
    await cluster.call("PUT /v1/stacks/bank", {"compose": a_service("x-swarmlet: {ingress: {port: 80}}")})
    two_routes = a_coolify_template(a_service("environment: [SERVICE_URL_WEB_80, SERVICE_URL_API_81]"))

    by_default = await cluster.review(two_routes)
    typed = await cluster.review(two_routes, domain="a.example")

    assert "serves notes.localhost through any host" in by_default["obstacles"][-1]
    assert typed["is_ready"] and "It takes api.a.example from another stack's route for any host." in typed["notes"]


@pytest.mark.parametrize(
    ("keys", "rest", "name"),
    [
        ("volumes: ['a:/a']", "volumes: {a: {name: notes_data}}", "notes_data"),
        ("networks: [a]", "networks: {a: {name: notes_default}}", "notes_default"),
    ],
)
async def test_a_template_gets_no_volume_or_network_of_others(
    cluster: Cluster, keys: str, rest: str, name: str
) -> None:
    await cluster.call("PUT /v1/stacks/bank", {"compose": a_service(keys, rest)})

    refusal = await cluster.install(a_coolify_template(a_service("volumes: ['data:/loot:ro']")), status=422)

    assert f"another stack uses {name}" in refusal["detail"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("image: a, environment: [SERVICE_URL_A_80]", "another stack serves notes.localhost"),
        ("image: swarmlet.internal/bank/web", "the cluster's own registry"),
    ],
)
async def test_a_profile_hides_no_host_or_image(cluster: Cluster, keys: str, message: str) -> None:
    await cluster.call("PUT /v1/stacks/bank", {"compose": a_service("x-swarmlet: {ingress: notes.localhost}")})

    review = await cluster.review(a_coolify_template(a_service("", f"  debug: {{profiles: [dev], {keys}}}")))

    assert message in review["obstacles"][0]


async def test_an_exception_says_what_it_would_grant(cluster: Cluster) -> None:
    template = a_coolify_template(a_service(f"volumes: ['/{'./' * 40}etc:/cache'], cap_add: [SYS_ADMIN]"))

    (exception,) = (await cluster.review(template))["exceptions"]

    assert "it adds SYS_ADMIN" in exception["reasons"][0] and "the host path '/etc'" in exception["reasons"][1]


async def test_only_an_admin_has_a_node_fetch_from_another_server(cluster: Cluster) -> None:
    issued = await cluster.call("POST /v1/access/tokens", {"name": "ci", "role": "deployer", "stacks": ["notes"]})
    headers = {"Authorization": f"Bearer {issued['credential']}"}

    for path, body in (("templates/search", {}), ("dry-run/stacks/notes/template", {"template": "notes"})):
        response = await cluster.api.post(f"/v1/{path}", json={"source": "http://10.0.0.1/a", **body}, headers=headers)

        assert response.status == 403 and "--from" in await response.text()


async def test_an_exception_is_named_and_never_granted(cluster: Cluster) -> None:
    template = a_coolify_template(a_service('privileged: true, environment: ["A=${KEY:?}"]'))

    (exception,) = (await cluster.review(template))["exceptions"]
    refusal = await cluster.install(template, status=422, values={"KEY": "a"})

    assert exception["command"] == "swarmlet policy allow notes.web privileged"
    assert exception["command"] in refusal["detail"] and not await cluster.read_variables()
    assert (await cluster.cli(exception["command"].removeprefix("swarmlet "))).exit_code == 0
    assert "a value for KEY" in (await cluster.install(template, status=422))["detail"]
    notes = (await cluster.install(template, values={"KEY": "a"}))["notes"]
    assert "This cluster's policy allows that web breaks the rule privileged (it is privileged)." in notes


async def test_a_review_prints_no_control_characters(cluster: Cluster) -> None:
    compose = a_service(r'environment: {"\e[2J_PASSWORD": a, "\e[2J": "${A:-\e[2J}$SERVICE_USER_A"}, user: "\e[2J"')
    write_files(Path("catalogue"), {"notes.yaml": compose, "other.yaml": a_service(r'"\e[2J": a')})

    for name in ("notes", "other"):
        output = (await cluster.cli(f"template install {name} --from catalogue --dry-run")).output
        assert "\\x1b[2J" in output and "\x1b" not in output


async def test_the_folder_is_a_project_whose_deploy_changes_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = await cluster.cli("template install notes --from catalogue --timeout 1ms")

    assert f"swarmlet env ls --stack notes --reveal':\n  {PASSWORD}: ADMIN_PASSWORD in web" in installed.output
    assert read_files(Path("notes"))["files/notes.conf"] == "price = $5"
    monkeypatch.chdir("notes")
    monkeypatch.setenv("TITLE", "from the shell")
    plan = json.loads((await cluster.cli("plan -o json")).stdout)
    assert [service["action"] for service in plan["services"]] == ["unchanged"]


@pytest.mark.parametrize("name", ["compose.yaml", ".env", "files"])
async def test_an_existing_folder_is_left_alone(cluster: Cluster, name: str, tmp_path: Path) -> None:
    folder = write_files(tmp_path / "user/notes", {name: "mine"})

    refused = await cluster.cli("template install notes --from catalogue")

    assert "./notes exists" in str(refused.exception)
    assert read_files(folder) == {name: "mine"} and not await cluster.read_variables()


async def test_a_link_in_place_of_the_folder_is_not_followed(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "user/notes").symlink_to(tmp_path / "elsewhere")

    refused = await cluster.cli("template install notes --from catalogue")

    assert "./notes exists" in str(refused.exception) and not read_files(tmp_path / "elsewhere")


async def test_a_public_node_gets_a_third_partys_name_only_on_request(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ObservedNode, "public_addresses", ["9.9.9.9"])

    refusal = await cluster.install(a_coolify_template(), status=422)

    assert "notes.9-9-9-9.sslip.io works" in refusal["detail"] and "third party" in refusal["detail"]
    assert (await cluster.review(a_coolify_template(a_service(""))))["is_ready"], "it has no route"
    assert (await cluster.review(a_coolify_template(), domain="notes.9-9-9-9.sslip.io"))["is_ready"]


def test_the_default_domain_is_below_the_clusters() -> None:
    assert choose_domain("my_notes", "", {}, "example.org") == "my-notes.example.org"


@pytest.mark.parametrize(
    "statement",
    [
        '# Default credentials are "admin@example.com" and "Admin123!!"',
        "# The default users credentials are:\n# Login: admin",
        "# The initial login credentials are:",
        "#Default id pass Username: admin@example.com Password: Admin123456",
        "# slogan: Keeps packages, default credentials: admin/admin123",
    ],
)
def test_a_documented_default_login_is_kept_off_the_internet(statement: str) -> None:
    routed = convert(a_coolify_template(f"{statement}\n{NOTES}"))
    published = convert(a_coolify_template(f"{statement}\n" + a_service("ports: ['8080:80', '0.0.0.0:81:81']")))

    assert [policy.is_internal for _, policy in parse(routed).services["web"].served_routes] == [True]
    assert {port.host_address for port in parse(published).services["web"].template.ports} == {"127.0.0.1"}
    assert "default login" in routed.notes[0]


def test_other_defaults_leave_a_template_public() -> None:
    project = convert(a_coolify_template(f"# Default language on the login page\n# DEFAULT_PASSWORD=x\n{NOTES}"))

    assert [policy.is_internal for _, policy in parse(project).services["web"].served_routes] == [False]


async def test_status_names_a_published_password_until_it_is_changed(cluster: Cluster) -> None:
    async def list_problems() -> list[str]:
        return [problem for problem in (await cluster.call("GET /v1/status"))["problems"] if "template" in problem]

    await cluster.install(a_coolify_template(), 200)
    assert await list_problems() == []

    # This is how version 2 installed a template.
    await cluster.call(
        "PATCH /v1/stacks/old/env", {"values": {"TEMPLATE_ORIGIN": "coolify/old", "NEW": "s3cretOfMine"}}
    )
    keys = "environment: {ADMIN_PASSWORD: %s, SMTP_PASSWORD: example}, command: [serve, --password, %s]"
    await cluster.call("PUT /v1/stacks/old", {"compose": a_service(keys % ("admin123", "sesame"))})
    await cluster.call("PUT /v1/stacks/own", {"compose": a_service(keys % ("admin123", "sesame"))})
    (problem,) = await list_problems()
    assert "--password in web, ADMIN_PASSWORD in web" in problem and "admin123" not in problem

    await cluster.call("PUT /v1/stacks/old", {"compose": a_service(keys % ("$NEW", "$NEW"))})
    assert await list_problems() == []
