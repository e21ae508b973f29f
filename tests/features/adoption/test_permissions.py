"""Only an admin may deploy onto a port that another program still holds, or prepare a host."""

from pathlib import Path

from tests.api.access.access_builders import a_guarded_api
from tests.api.api_builders import TOKEN


async def test_vacated_ports_need_an_admin(tmp_path: Path) -> None:
    request = {"compose": "services: {web: {image: 'web:1', ports: ['22:22']}}", "vacated_ports": [22]}
    async with a_guarded_api(tmp_path) as api:
        deployer = await api.issue("deployer", "shop")

        assert (await api.ask(deployer, "PUT /v1/stacks/shop", json=request))[0] == 403
        assert (await api.ask(TOKEN, "PUT /v1/stacks/shop", json=request))[0] == 200
        assert (await api.ask(deployer, "PUT /v1/stacks/shop", json=request | {"vacated_ports": []}))[0] == 200


async def test_host_endpoints_need_an_admin(tmp_path: Path) -> None:
    async with a_guarded_api(tmp_path) as api:
        deployer = await api.issue("deployer", "shop")

        assert (await api.ask(deployer, "GET /v1/host"))[0] == 403
        assert (await api.ask(deployer, "PUT /v1/host/images", json={"stack": "shop", "image": "web:1"}))[0] == 403
