"""Listing and changing the cluster's settings over the API, and what they mean for certificates."""

import time
from pathlib import Path
from typing import Any

import pytest

from swarmlet.cluster.audit.records import AuditQuery
from swarmlet.cluster.recovery.backup_decryption import build_state_from_store, load_backup
from swarmlet.model.certificates import AcmeAccount, Certificate, CertificateOrder, CertificateSource
from swarmlet.model.state import load_no_text_keys
from swarmlet.model.transaction import Transaction, put
from swarmlet.node.config.live import read_stored_values
from swarmlet.node.config.settings import LETS_ENCRYPT
from tests.api.api_builders import a_single_node_agent, add_backup_recipient, an_api

KEY, SHOP = "scheduling.observation", "shop.example.org"
WEB = f"services: {{web: {{image: web, x-swarmlet: {{ingress: {SHOP}}}}}}}"


async def change(api: Any, values: dict[str, str | None], path: str = "/v1/settings") -> Any:
    return await api.patch(path, json={"values": values})


async def describe(api: Any, key: str) -> Any:
    return next(item for item in (await (await api.get("/v1/settings")).json())["items"] if item["key"] == key)


async def describe_trust(api: Any) -> str:
    (route,) = (await (await api.get("/v1/ingress")).json())["routes"]
    assert route["is_public"]
    return str(route["trust"])


async def test_setting_is_previewed_stored_audited_backed_up_and_unset(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        default = await describe(api, KEY)
        assert (default["value"], default["is_set"]) == (default["default"], False) and default["description"]

        plan = await (await change(api, {KEY: "1m"}, "/v1/dry-run/settings")).json()
        assert (plan["changes"], plan["summary"]) == (True, f"set {KEY} = 60.0")
        assert await describe(api, KEY) == default

        assert (await change(api, {KEY: "1m"})).status == 200
        assert await describe(api, KEY) == default | {"value": "60.0", "is_set": True}
        assert agent.config.current.scheduling.observation == 60
        assert not (await (await change(api, {KEY: "60"}, "/v1/dry-run/settings")).json())["changes"]
        assert f"set {KEY} = 60.0" in [record.reason for record in (await agent.audit.find(AuditQuery())).records]
        await add_backup_recipient(api)
        (tmp_path / "backup").write_bytes(await (await api.get("/v1/backup")).read())
        _, store = load_backup(tmp_path / "backup")
        assert read_stored_values(build_state_from_store(store, load_no_text_keys)) == {KEY: "60.0"}

        assert (await change(api, {KEY: None})).status == 200
        assert await describe(api, KEY) == default


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"scheduling.rebalanse": None}, "did you mean scheduling.rebalance?"),
        ({"store.size_max": "1"}, "store.size_max: must be greater than"),
        ({"ingress.http_port": "443"}, "is the same as http_port"),
        ({"ingress.nodes": '["node1", "nod2"]'}, "nod2 is not a node: write one of node1"),
        ({"ingress.http_port": "8080"}, "shop.web publishes port 8080"),
    ],
)
async def test_one_bad_setting_changes_nothing(tmp_path: Path, values: dict[str, str | None], problem: str) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/stacks/shop", json={"compose": "services: {web: {image: web, ports: ['8080:80']}}"})

        response = await change(api, {KEY: "1", **values})

        (refusal,) = (await response.json())["refusals"]
        assert problem in refusal["detail"]
        assert read_stored_values(agent.consensus.replica.state) == {}


@pytest.mark.parametrize(
    ("directory", "left_s", "trust"),
    [
        (LETS_ENCRYPT, 600, "browsers trust its certificate from Let's Encrypt"),
        ("https://staging.example/directory", 600, "only if they trust its issuer, R1"),
        (LETS_ENCRYPT, -600, "browsers do not trust its certificate, which has expired"),
    ],
)
async def test_route_says_whether_browsers_trust_it(tmp_path: Path, directory: str, left_s: int, trust: str) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/stacks/shop", json={"compose": WEB})
        assert "own CA; ACME is off: 'swarmlet cluster settings set ingress.acme.email=" in await describe_trust(api)
        await change(api, {"ingress.acme.email": "ops@example.org"})
        assert "own CA; another is being ordered" in await describe_trust(api)

        certificate = Certificate(
            source=CertificateSource.ACME,
            name=SHOP,
            names=(SHOP,),
            chain="",
            private_key=agent.vault.encrypt(agent.consensus.replica.state, b""),
            issuer="R1",
            valid_from=0,
            expires_at=time.time() + left_s,
            directory=directory,
        )
        await agent.consensus.submit(Transaction((), (put(certificate.key, certificate),)))

        assert trust in await describe_trust(api)


async def test_route_and_certificate_list_name_a_ca_that_is_unreachable(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/stacks/shop", json={"compose": WEB})
        await change(api, {"ingress.acme.email": "ops@example.org"})
        key = agent.vault.encrypt(agent.consensus.replica.state, b"")
        account = AcmeAccount(directory=LETS_ENCRYPT, private_key=key, thumbprint="", problem="timed out")
        order = CertificateOrder(name=SHOP, names=(SHOP,), directory=LETS_ENCRYPT, private_key=key)
        await agent.consensus.submit(Transaction((), (put(account.key, account), put(order.key, order))))

        (listed,) = (await (await api.get("/v1/certificates")).json())["items"]

        assert listed["problem"] == f"{LETS_ENCRYPT} is unavailable (timed out)"
        assert (await describe_trust(api)).endswith(listed["problem"])
