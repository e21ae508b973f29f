"""A PIN or a secret path from a variable reaches nobody who may only read. The agent is real."""

import json

from swarmlet.model.ids import ServiceId
from swarmlet.network.routing.ingress_routes import build_ingress_rules
from tests.features.deployments.plan.test_project_paths import Project, project  # noqa: F401

# ruff: noqa: F811 (the fixture is imported)

LOGIN = {"basic_auth": {"ann": "$$2y$$05$$" + "a" * 53}}
VALUES = {"PIN": "7391842", "HOOK": "hookSECRET", "OTHER": "otherSECRET", "CHECK": "checkSECRET"}
VIEWS = (
    *("services", "services/shop.web", "services/shop.web/config", "services/shop.web/history"),
    *("stacks/shop", "stacks/shop/diff", "stacks/shop/deployments", "ingress"),
)


def write(project: Project, suffix: str, **restriction: object) -> None:
    site = {"host": "shop.example.org", "port": 80}
    routes = [site | {"path": "/public"}, site | {"path": "/${HOOK}"} | restriction, site | {"path": "/in/${OTHER}"}]
    web = {
        "image": "web",
        "command": ["serve", "--pin", "${PIN}"],
        "environment": {"DOOR": "${PIN}"},
        "x-swarmlet": {"ingress": routes, "readiness": {"http": {"port": 80, "path": "/${CHECK}"}}},
    }
    project.write("compose.yaml", json.dumps({"services": {"web": web}}).encode())
    project.write(".env", "".join(f"{name}={value}{suffix}\n" for name, value in VALUES.items()).encode())


def list_leaks(text: str) -> list[str]:
    return [name for name, value in VALUES.items() if value in text]


async def test_viewer_sees_no_value_of_a_variable(project: Project) -> None:
    write(project, "1")
    await project.deploy()
    write(project, "2", **LOGIN)
    await project.deploy()
    write(project, "2")
    assert (await project.run("deploy", "--detach"))[0] == 3  # with a risk that names the route
    grant = await project.api.post("/v1/access/tokens", json={"name": "v", "role": "viewer"})
    headers = {"Authorization": f"Bearer {(await grant.json())['credential']}"}

    texts = {}
    for view in VIEWS:
        response = await project.api.get(f"/v1/{view}", headers=headers)
        assert response.ok, view
        texts[view] = await response.text()

    assert {view: list_leaks(text) for view, text in texts.items() if list_leaks(text)} == {}
    assert "shop.example.org/public" in texts["services"] and "shop.example.org/(hidden)" in texts["services"]
    assert "/hookSECRET2" in await (await project.api.get("/v1/ingress")).text()
    rules = build_ingress_rules(ServiceId("shop.web"), project.service.spec)
    assert sorted(rule.shown_path for rule in rules) == ["/(hidden)", "/(hidden)", "/public"]


async def test_plan_and_config_show_no_value_of_a_variable(project: Project) -> None:
    write(project, "1")
    await project.deploy()
    write(project, "2")

    _, plan = await project.run("plan")
    _, config = await project.run("config")

    assert (list_leaks(plan), list_leaks(config)) == ([], [])
    assert "shop.example.org/(hidden 4)" in plan and "/public" in config
