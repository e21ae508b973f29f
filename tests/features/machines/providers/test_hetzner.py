"""The real SDK against a local endpoint that follows https://docs.hetzner.cloud/reference/cloud."""

import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from itertools import count
from pathlib import Path

import pytest
from yarl import URL

from swarmlet.features.machines.providers import create_provider, hetzner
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
READ_ONLY_TOKEN = "r" * 32
PRICES = [{"location": name, "price_hourly": {"net": "0.0056", "gross": "0.0067"}} for name in ("fsn1", "ash", "sin")]
LOCATIONS = [{"name": "fsn1", "network_zone": "eu-central"}, {"name": "ash", "network_zone": "us-east"}]
IMAGES = [
    {"id": 1, "name": "debian-13", "architecture": "x86"},
    {"id": 2, "name": "debian-13", "architecture": "arm"},
    {"id": 3, "name": None, "architecture": "x86"},
]
RESOURCES = {
    "locations": LOCATIONS,
    "images": IMAGES,
    "ssh_keys": [{"id": 6, "name": "ada"}],
    "networks": [{"id": 7, "subnets": [{"network_zone": "eu-central"}]}],
    "firewalls": [{"id": 8}],
}
SERVER_TYPES = [
    {"name": name, "cores": 2, "memory": 4.0, "architecture": architecture, "prices": PRICES, "locations": LOCATIONS}
    for name, architecture in [("cx23", "x86"), *((f"cpx{number}", "x86") for number in range(55)), ("cax11", "arm")]
]


def an_error(status: int, code: str, message: str = "failed") -> tuple[int, bytes]:
    return status, json.dumps({"error": {"code": code, "message": message, "details": None}}).encode()


def an_action(id_: int, command: str, status: str, code: str = "") -> dict:
    return {"id": id_, "command": command, "status": status, "error": {"code": code, "message": "no"} if code else None}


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
        self.actions: list[dict] = [an_action(1, "create_server", "success")]
        """The outcomes of a create's actions."""
        self.are_actions_slow = False
        """Whether a create's response shows its actions as running."""
        self.undoes_creates = False

    def connect(self, token: str = TOKEN, **settings: object) -> Provider:
        settings = {"sizes": ["cx23", "cax11"], "locations": ["fsn1"], "endpoint": self.url, **settings}
        return create_provider(ProviderKind.HETZNER, settings, {"HCLOUD_TOKEN": token})

    def add_server(self, body: dict) -> dict:
        has_ipv4 = body.get("public_net", {}).get("enable_ipv4", True)
        server = {
            "id": next(self.ids),
            "name": body["name"],
            "status": "initializing",
            "labels": body["labels"],
            "public_net": {"ipv4": {"ip": "192.0.2.1"} if has_ipv4 else None, "ipv6": {"ip": "2001:db8::/64"}},
            "private_net": [{"network": network, "ip": "10.0.0.2"} for network in body.get("networks", ())],
            "request": body,
        }
        self.servers[server["id"]] = server
        return server

    def respond(self, request: BaseHTTPRequestHandler, body: bytes) -> tuple[int, bytes] | None:
        self.requests.append(request.command)
        token = request.headers["Authorization"].removeprefix("Bearer ")
        if token not in (TOKEN, READ_ONLY_TOKEN):
            return an_error(401, "unauthorized", "unable to authenticate")
        if token == READ_ONLY_TOKEN and request.command != "GET":
            return an_error(401, "token_readonly", "the token is only allowed to perform GET requests")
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
                return self._create(json.loads(body))
            case "POST", ["ssh_keys"]:
                return an_error(422, "invalid_input", "invalid input in fields 'name', 'public_key'")
            case "GET", ["actions", action_id]:
                return 200, json.dumps({"action": self.actions[int(action_id) - 1]}).encode()
            case "GET", [kind] if kind in RESOURCES:
                name = url.query.get("name")
                return self._paginate(kind, [item for item in RESOURCES[kind] if name in (None, item["name"])], url)
            case "GET", [kind, id_] if items := [item for item in RESOURCES.get(kind, ()) if item["id"] == int(id_)]:
                return 200, json.dumps({kind.removesuffix("s"): items[0]}).encode()
            case "GET", ["servers", server_id] if int(server_id) in self.servers:
                return 200, json.dumps({"server": self.servers[int(server_id)]}).encode()
            case "DELETE", ["servers", server_id] if self.servers.pop(int(server_id), None):
                return 200, b'{"action": {"id": 2}}'
        return an_error(404, "not_found")

    def _create(self, body: dict) -> tuple[int, bytes]:
        server = self.add_server(body)
        if self.undoes_creates:
            del self.servers[server["id"]]
        actions = self.actions
        if self.are_actions_slow:
            actions = [an_action(action["id"], action["command"], "running") for action in actions]
        return 201, json.dumps({"server": server, "action": actions[0], "next_actions": actions[1:]}).encode()

    def _paginate(self, key: str, items: list[dict], url: URL) -> tuple[int, bytes]:
        page, size = int(url.query.get("page", 1)), min(int(url.query.get("per_page", 25)), 50)
        next_page = page + 1 if page * size < len(items) else None
        meta = {"pagination": {"page": page, "per_page": size, "next_page": next_page, "total_entries": len(items)}}
        return 200, json.dumps({key: items[(page - 1) * size : page * size], "meta": meta}).encode()


@pytest.fixture
def cloud(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cloud]:
    monkeypatch.setattr(hetzner, "ACTION_PAUSES_S", (0.0,) * len(hetzner.ACTION_PAUSES_S))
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


def test_a_location_with_a_price_but_without_the_size_is_no_offer(cloud: Cloud) -> None:
    with pytest.raises(ProviderRefused, match="no offer for sin"):
        cloud.connect(locations=["fsn1", "sin"]).list_offers()


def test_existing_keys_networks_firewalls_and_snapshots_pass_the_check(cloud: Cloud) -> None:
    provider = cloud.connect(sizes=["cx23"], ssh_keys=["ada", "6"], networks=[7], firewalls=[8], image="3")
    provider.check_settings(provider.list_offers())
    assert not cloud.servers


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"token": READ_ONLY_TOKEN}, "only allowed to perform GET"),
        ({"ssh_keys": ["ada", "bob"]}, "no SSH key bob"),
        ({"firewalls": [9]}, "no firewall 9"),
        ({"networks": [9]}, "no network 9"),
        ({"networks": [7], "locations": ["fsn1", "ash"]}, "network 7 has no subnet in us-east, the zone of ash"),
        ({"image": "debian-31"}, "no amd64 image debian-31"),
        ({"image": "9"}, "no image 9"),
        ({"image": "3"}, "no arm64 image 3"),
    ],
)
def test_the_check_finds_what_would_fail_a_create(cloud: Cloud, settings: dict, message: str) -> None:
    provider = cloud.connect(**settings)
    with pytest.raises(ProviderRefused, match=message):
        provider.check_settings(provider.list_offers())


@pytest.mark.parametrize(("code", "expected"), [("resource_unavailable", SoldOut), ("action_failed", ProviderRefused)])
def test_a_create_that_its_action_undoes_is_refused(cloud: Cloud, code: str, expected: type) -> None:
    cloud.actions = [an_action(1, "create_server", "error", code)]
    cloud.are_actions_slow = cloud.undoes_creates = True
    provider = cloud.connect()
    with pytest.raises(ProviderRefused, match=f"create_server failed: no \\({code}") as raised:
        provider.create_server(a_request(provider))
    assert type(raised.value) is expected


def test_a_server_whose_later_action_fails_is_returned_with_that_problem(cloud: Cloud) -> None:
    cloud.actions.append(an_action(2, "attach_to_network", "error", JOIN_TOKEN))
    cloud.are_actions_slow = True
    provider = cloud.connect()
    server = provider.create_server(a_request(provider))
    assert (server.id, server.problem) == ("1", "hetzner: attach_to_network failed: no (hidden)")


@pytest.mark.parametrize("refusals", [{}, {"GET": an_error(429, "rate_limit_exceeded")}])
def test_a_slow_or_unreadable_action_is_no_failure(cloud: Cloud, refusals: dict) -> None:
    """kubernetes/autoscaler#5757."""
    provider = cloud.connect()
    request = a_request(provider)
    cloud.actions = [an_action(1, "create_server", "running"), an_action(2, "start_server", "running")]
    cloud.refusals = refusals
    cloud.requests.clear()
    assert provider.create_server(request).problem == ""
    assert len(cloud.requests) <= 10


def test_a_listing_tells_which_servers_are_off(cloud: Cloud) -> None:
    add_servers(cloud, 2)
    cloud.servers[2]["status"] = "off"
    assert [server.problem for server in cloud.connect().list_servers("c")] == ["", "hetzner: its status is off"]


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


def withdraw_cx23(monkeypatch: pytest.MonkeyPatch, **state: object) -> None:
    monkeypatch.setitem(SERVER_TYPES[0], "locations", [LOCATIONS[0] | state, LOCATIONS[1]])


def a_deprecation(year: int) -> dict[str, str]:
    return {"announced": "2020-01-01T00:00:00Z", "unavailable_after": f"{year}-01-01T00:00:00Z"}


@pytest.mark.parametrize(("year", "locations"), [(2021, ["ash"]), (2999, ["fsn1", "ash"])])
def test_a_size_is_offered_in_a_location_until_it_is_withdrawn_there(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch, year: int, locations: list[str]
) -> None:
    withdraw_cx23(monkeypatch, deprecation=a_deprecation(year))

    offers = cloud.connect(locations=["fsn1", "ash"]).list_offers()

    assert [offer.location for offer in offers if offer.size == "cx23"] == locations


@pytest.mark.parametrize("state", [{"deprecation": a_deprecation(2021)}, {"available": False}])
def test_a_stored_offer_that_has_become_unavailable_is_sold_out(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch, state: dict[str, object]
) -> None:
    provider = cloud.connect()
    request = a_request(provider)
    cloud.refusals["POST"] = an_error(422, "invalid_input", "unsupported location for server type")
    with pytest.raises(ProviderRefused) as refusal:
        provider.create_server(request)
    assert not isinstance(refusal.value, SoldOut)

    withdraw_cx23(monkeypatch, **state)

    with pytest.raises(SoldOut, match="cx23 is not available in fsn1"):
        provider.create_server(request)
