"""The real SDK against a local endpoint that follows https://docs.hetzner.cloud/reference/cloud."""

import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from itertools import count
from pathlib import Path

import pytest
from yarl import URL

from swarmlet.features.machines.providers import create_provider
from swarmlet.features.machines.providers.interface import Provider, ProviderRefused, Server, SoldOut
from swarmlet.model.machines import MachineOffer, ProviderKind
from tests.features.machines.providers.contract import (
    JOIN_TOKEN,
    USER_DATA,
    Connect,
    Contract,
    a_request,
    assert_uncertain,
)
from tests.features.machines.providers.endpoint import serve

TOKEN = "jEheVytlAoFl7F8MqUQ7jAo2hOXASztX"
PRICES = [{"location": name, "price_hourly": {"net": "0.0056", "gross": "0.0067"}} for name in ("fsn1", "hel1")]
SERVER_TYPES = [
    {"name": name, "cores": 2, "memory": 4.0, "architecture": architecture, "prices": PRICES}
    for name, architecture in [("cx23", "x86"), *((f"cpx{number}", "x86") for number in range(55)), ("cax11", "arm")]
]


def an_error(status: int, code: str, message: str = "failed") -> tuple[int, bytes]:
    return status, json.dumps({"error": {"code": code, "message": message, "details": None}}).encode()


class Cloud:
    def __init__(self) -> None:
        self.url, self.ids = "", count(1)
        self.servers: dict[int, dict] = {}
        self.requests: list[str] = []
        self.refusals: dict[str, tuple[int, bytes]] = {}
        """By method: the response, in place of carrying out the request."""
        self.lost_responses: dict[str, tuple[int, bytes] | None] = {}
        """By method: the response, after carrying out the request."""
        self.deletes_between_pages = False

    def connect(self, token: str = TOKEN, **settings: object) -> Provider:
        settings = {"sizes": ["cx23", "cax11"], "locations": ["fsn1"], "endpoint": self.url, **settings}
        return create_provider(ProviderKind.HETZNER, settings, {"HCLOUD_TOKEN": token})

    def add_server(self, body: dict) -> dict:
        has_ipv4 = body.get("public_net", {}).get("enable_ipv4", True)
        server = {
            "id": next(self.ids),
            "name": body["name"],
            "labels": body["labels"],
            "public_net": {"ipv4": {"ip": "192.0.2.1"} if has_ipv4 else None, "ipv6": {"ip": "2001:db8::/64"}},
            "private_net": [{"network": network, "ip": "10.0.0.2"} for network in body.get("networks", ())],
            "request": body,
        }
        self.servers[server["id"]] = server
        return server

    def respond(self, request: BaseHTTPRequestHandler, body: bytes) -> tuple[int, bytes] | None:
        self.requests.append(request.command)
        if request.headers["Authorization"] != f"Bearer {TOKEN}":
            return an_error(401, "unauthorized", "unable to authenticate")
        if request.command in self.refusals:
            return self.refusals[request.command]
        return self.lost_responses.get(request.command, self._route(request.command, URL(request.path), body))

    def _route(self, method: str, url: URL, body: bytes) -> tuple[int, bytes]:
        match method, url.parts[1:]:
            case "GET", ["server_types"]:
                return self._paginate("server_types", SERVER_TYPES, url)
            case "GET", ["servers"]:
                label = tuple(url.query["label_selector"].split("="))
                servers = [server for server in self.servers.values() if label in server["labels"].items()]
                if self.deletes_between_pages:
                    del self.servers[min(self.servers)]
                return self._paginate("servers", servers, url)
            case "POST", ["servers"]:
                if any(server["name"] == json.loads(body)["name"] for server in self.servers.values()):
                    return an_error(409, "uniqueness_error", "server name is already used")
                return 201, json.dumps({"server": self.add_server(json.loads(body)), "action": {"id": 1}}).encode()
            case "GET", ["servers", server_id] if int(server_id) in self.servers:
                return 200, json.dumps({"server": self.servers[int(server_id)]}).encode()
            case "DELETE", ["servers", server_id] if self.servers.pop(int(server_id), None):
                return 200, b'{"action": {"id": 2}}'
        return an_error(404, "not_found")

    def _paginate(self, key: str, items: list[dict], url: URL) -> tuple[int, bytes]:
        page, size = int(url.query.get("page", 1)), min(int(url.query.get("per_page", 25)), 50)
        next_page = page + 1 if page * size < len(items) else None
        meta = {"pagination": {"page": page, "per_page": size, "next_page": next_page, "total_entries": len(items)}}
        return 200, json.dumps({key: items[(page - 1) * size : page * size], "meta": meta}).encode()


@pytest.fixture
def cloud() -> Iterator[Cloud]:
    cloud = Cloud()
    with serve(cloud.respond) as cloud.url:
        yield cloud


@pytest.fixture
def connect(cloud: Cloud) -> Connect:
    return cloud.connect


class TestContract(Contract):
    pass


def add_servers(cloud: Cloud, server_count: int) -> None:
    for number in range(server_count):
        cloud.add_server({"name": f"s{number}", "labels": {"swarmlet-cluster": "c", "swarmlet-machine": f"m{number}"}})


def test_offers_come_from_all_pages(cloud: Cloud) -> None:
    shared = {"location": "fsn1", "cpus": 2, "memory_bytes": 4 << 30, "hourly_cost": 0.0056}
    assert cloud.connect().list_offers() == [
        MachineOffer(size="cx23", **shared),
        MachineOffer(size="cax11", architecture="arm64", **shared),
    ]


def test_a_mistyped_size_is_named(cloud: Cloud) -> None:
    with pytest.raises(ProviderRefused, match="no offer for cx32"):
        cloud.connect(sizes=["cx23", "cx32"]).list_offers()


def test_a_create_is_one_request_with_keys_and_networks(cloud: Cloud) -> None:
    provider = cloud.connect(ssh_keys=["ada"], networks=[7], firewalls=[8], public_ipv4=False)
    request = a_request(provider)
    cloud.requests.clear()
    assert provider.create_server(request).address == "10.0.0.2"
    assert cloud.requests == ["POST"]
    sent = cloud.servers[1]["request"]
    assert (sent["ssh_keys"], sent["firewalls"], sent["user_data"]) == (["ada"], [{"firewall": 8}], USER_DATA)


def test_listing_takes_one_request_for_fifty_servers(cloud: Cloud) -> None:
    add_servers(cloud, 120)
    assert len({server.id for server in cloud.connect().list_servers("c")}) == 120
    assert cloud.requests == ["GET"] * 3


def test_a_listing_that_may_have_skipped_a_server_fails(cloud: Cloud) -> None:
    add_servers(cloud, 60)
    cloud.deletes_between_pages = True
    assert_uncertain(lambda: cloud.connect().list_servers("c"), "changed while it was read")


@pytest.mark.parametrize(
    "response",
    [(504, b"<html>Gateway Timeout"), an_error(504, "timeout"), an_error(409, "new_code"), (201, b"{}"), None],
)
def test_a_create_with_a_lost_response_is_uncertain_and_not_repeated(cloud: Cloud, response: tuple | None) -> None:
    provider = cloud.connect()
    request = a_request(provider)
    cloud.lost_responses["POST"] = response
    assert_uncertain(lambda: provider.create_server(request), "hetzner")
    assert cloud.requests.count("POST") == 1

    cloud.lost_responses.clear()
    assert provider.create_server(request).id == "1"
    assert list(cloud.servers) == [1]


@pytest.mark.parametrize(
    ("status", "code", "expected"),
    [
        (412, "resource_unavailable", SoldOut),
        (429, "rate_limit_exceeded", ProviderRefused),
        (403, "resource_limit_exceeded", ProviderRefused),
    ],
)
def test_a_refused_create_is_not_repeated(cloud: Cloud, status: int, code: str, expected: type) -> None:
    provider = cloud.connect()
    cloud.refusals["POST"] = an_error(status, code)
    with pytest.raises(ProviderRefused, match=code) as raised:
        provider.create_server(a_request(provider))
    assert type(raised.value) is expected
    assert cloud.requests.count("POST") == 1


def test_a_proxys_404_does_not_count_as_deleted(cloud: Cloud) -> None:
    add_servers(cloud, 1)
    cloud.refusals["GET"] = (404, b"no such route")
    with pytest.raises(ProviderRefused, match="404"):
        cloud.connect().delete_server(Server("1", "c", "m0"))


def test_an_untagged_server_is_not_deleted(cloud: Cloud) -> None:
    cloud.add_server({"name": "database", "labels": {}})
    with pytest.raises(ProviderRefused, match="not tagged"):
        cloud.connect().delete_server(Server("1", "", ""))
    assert list(cloud.servers) == [1]


def test_an_error_that_quotes_the_request_hides_its_secrets(cloud: Cloud) -> None:
    provider = cloud.connect()
    cloud.refusals["POST"] = an_error(422, "invalid_input", f"bad value ...{JOIN_TOKEN[4:]} for {TOKEN}")
    with pytest.raises(ProviderRefused) as raised:
        provider.create_server(a_request(provider))
    assert str(raised.value) == "hetzner: bad value (hidden) for (hidden) (invalid_input)"


def test_netrc_does_not_replace_the_token(cloud: Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "netrc").write_text("default login ada password other\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    assert cloud.connect().list_servers("c") == []
