"""Servers in Hetzner Cloud. API reference: https://docs.hetzner.cloud/reference/cloud.

A project may make 3,600 requests an hour. So nothing is retried, only a create's actions are polled, and the SDK's
resource classes, which load missing attributes with further requests, are not used.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import IPv6Network
from typing import Any

import hcloud
from msgspec.structs import replace
from pydantic import PositiveInt

from swarmlet.features.machines.providers.common import (
    CLUSTER_TAG,
    REQUEST_TIMEOUT_S,
    Deadline,
    Endpoint,
    Name,
    Names,
    build_server,
    build_tags,
    check_tags,
    report_failures_as_refusals,
)
from swarmlet.features.machines.providers.interface import (
    ProviderFailed,
    ProviderRefused,
    Server,
    ServerRequest,
    SoldOut,
)
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.machines import MachineOffer

PAGE_SIZE = 50
ARCHITECTURES = {"x86": "amd64", "arm": "arm64"}
ACTION_PAUSES_S = (0.0, 2.0, 3.0, 5.0, 5.0, 5.0, 10.0, 15.0, 15.0)
"""The pauses before each look at a new server's actions. The pool's listings follow a slower creation."""
STOPPED_STATUSES = ("off", "stopping", "deleting")
SOLD_OUT_CODES = ("resource_unavailable", "placement_error")
REFUSAL_CODES = (
    *("unauthorized", "forbidden", "token_readonly", "rate_limit_exceeded", "resource_limit_exceeded"),
    *("json_error", "invalid_server_type", "no_subnet_available", "locked", "protected"),
)
"""Error codes of requests that had no effect. After any other code, the effect is unknown."""


class Settings(FrozenModel):
    """Settings of a pool in Hetzner Cloud."""

    sizes: Names
    """The allowed server types, such as `cx23`."""
    locations: Names
    """The allowed locations, such as `fsn1`."""
    image: Name = "debian-13"
    """The name or ID of the image."""
    ssh_keys: tuple[str, ...] = ()
    """Names of the project's SSH keys that may log in as root."""
    networks: tuple[PositiveInt, ...] = ()
    """IDs of private networks to attach."""
    firewalls: tuple[PositiveInt, ...] = ()
    """IDs of firewalls to apply."""
    public_ipv4: bool = True
    """Whether servers get a public IPv4 address."""
    endpoint: Endpoint = "https://api.hetzner.cloud/v1"
    """The API's URL."""


class _NotFound(ProviderRefused):
    """The requested resource does not exist."""


class _InvalidInput(ProviderRefused):
    """The request lacks a field or has a wrong one."""


class _NameTaken(ProviderRefused):
    """The project already has a server with that name."""


ERROR_TYPES = {
    **dict.fromkeys(REFUSAL_CODES, ProviderRefused),
    **dict.fromkeys(SOLD_OUT_CODES, SoldOut),
    "not_found": _NotFound,
    "invalid_input": _InvalidInput,
    "uniqueness_error": _NameTaken,
}


class HetznerProvider:
    """Creates servers in one project, and tags them with labels."""

    def __init__(self, settings: Settings, credentials: Mapping[str, str]) -> None:
        self._settings = settings
        self._client = hcloud.Client(credentials["HCLOUD_TOKEN"].strip(), settings.endpoint)
        # After a 504 or a timeout, the SDK would repeat a create that may have succeeded. It has no public option to
        # disable retries.
        self._client._client._retry_max_retries = 0

    def list_offers(self) -> list[MachineOffer]:
        """Return the allowed server types in the allowed locations, with net prices."""
        offers = []
        for server_type in self._list("server_types"):
            if server_type["name"] not in self._settings.sizes:
                continue
            # A type may have a price in a location that does not support it.
            # Offers are stored, so a type that is only out of stock at the moment stays among them.
            supported_locations = {
                location["name"] for location in server_type["locations"] if not _is_withdrawn(location)
            }
            for price in server_type["prices"]:
                if price["location"] not in supported_locations.intersection(self._settings.locations):
                    continue
                offer = MachineOffer(
                    size=server_type["name"],
                    location=price["location"],
                    cpus=server_type["cores"],
                    memory_bytes=int(server_type["memory"] * 2**30),
                    architecture=ARCHITECTURES[server_type["architecture"]],
                    hourly_cost=float(price["price_hourly"]["net"]),
                )
                offers.append(offer)

        unmatched_names = {*self._settings.sizes, *self._settings.locations}
        for offer in offers:
            unmatched_names -= {offer.size, offer.location}
        if unmatched_names:
            raise ProviderRefused(f"no offer for {', '.join(sorted(unmatched_names))}: see 'hcloud server-type list'")
        return offers

    def check_settings(self, offers: Sequence[MachineOffer]) -> None:
        """Check that the token may write, and that the SSH keys, firewalls, networks and image exist and fit."""
        settings = self._settings
        # The API has no dry run. This request can create nothing, and is examined only if the token may write.
        with suppress(_InvalidInput, _NotFound):
            self._request("POST", "/ssh_keys", json={})

        known_keys: set[str] = set()
        for key in self._list("ssh_keys") if settings.ssh_keys else ():
            known_keys.update((key["name"], str(key["id"])))
        for name in settings.ssh_keys:
            if name not in known_keys:
                raise ProviderRefused(f"the project has no SSH key {name}: see 'hcloud ssh-key list'")
        for firewall in settings.firewalls:
            self._get_resource("firewall", firewall)
        self._check_networks()
        self._check_image(offers)

    def list_servers(self, cluster_id: str) -> list[Server]:
        """Return the cluster's servers, with one request for every 50."""
        listed = self._list("servers", label_selector=f"{CLUSTER_TAG}={cluster_id}", sort="id:asc")
        return [_parse_server(server) for server in listed]

    def create_server(self, request: ServerRequest) -> Server:
        """Create a server. Names are unique in a project, so a repeated request returns the same server."""
        settings = self._settings
        body = {
            "name": request.name,
            "server_type": request.offer.size,
            "location": request.offer.location,
            "image": settings.image,
            "labels": build_tags(request),
            "user_data": request.user_data,
            "ssh_keys": settings.ssh_keys,
            "networks": settings.networks,
            "firewalls": [{"firewall": firewall} for firewall in settings.firewalls],
            "public_net": {"enable_ipv4": settings.public_ipv4, "enable_ipv6": True},
        }
        try:
            response = self._request("POST", "/servers", json=body)
        except _NameTaken:
            return self._find_earlier_server(request)
        except _InvalidInput:
            # A type may be withdrawn after the pool has stored its offers. The pool's other offers still work.
            if self._is_unavailable(request.offer):
                raise SoldOut(f"{request.offer.size} is not available in {request.offer.location}") from None
            raise
        # A new server may be off until its actions have started it.
        server = replace(_parse_server(response["server"]), problem="")
        return self._await_actions(server, [response["action"], *response["next_actions"]])

    def delete_server(self, server: Server) -> None:
        """Delete a server by ID after checking its labels."""
        if not server.id.isdecimal():
            raise ProviderRefused(f"{server.id!r} is not a server ID")
        try:
            with report_failures_as_refusals():  # if this read fails, it is certain that nothing was deleted
                actual_server = _parse_server(self._request("GET", f"/servers/{server.id}")["server"])
            check_tags(actual_server, server)
            self._request("DELETE", f"/servers/{server.id}")
        except _NotFound:
            return

    def _is_unavailable(self, offer: MachineOffer) -> bool:
        """Return whether the API confirms that an offer's type cannot be ordered in its location now."""
        try:
            server_types = self._list("server_types", name=offer.size)
        except ProviderFailed:
            return False
        for server_type in server_types:
            for location in server_type["locations"]:
                if (server_type["name"], location["name"]) == (offer.size, offer.location):
                    return _is_withdrawn(location) or location.get("available") is False
        return True

    def _check_networks(self) -> None:
        """Check that each network has a subnet in the network zone of each location."""
        if not self._settings.networks:
            return
        locations = [location for location in self._list("locations") if location["name"] in self._settings.locations]
        for network in self._settings.networks:
            zones = {subnet["network_zone"] for subnet in self._get_resource("network", network)["subnets"]}
            for location in locations:
                if location["network_zone"] not in zones:
                    place = f"{location['network_zone']}, the zone of {location['name']}"
                    raise ProviderRefused(f"network {network} has no subnet in {place}: add one, or drop the location")

    def _check_image(self, offers: Sequence[MachineOffer]) -> None:
        """Check that the image exists for the architecture of each offer."""
        name = self._settings.image
        if name.isdecimal():
            images = [self._get_resource("image", int(name))]
        else:
            images = self._list("images", name=name, include_deprecated="true")
        architectures = {ARCHITECTURES[image["architecture"]] for image in images}
        for offer in offers:
            if offer.architecture not in architectures:
                raise ProviderRefused(f"there is no {offer.architecture} image {name}: see 'hcloud image list'")

    def _get_resource(self, kind: str, id_: int) -> dict[str, Any]:
        """Return the firewall, network or image that the settings name by ID."""
        try:
            return dict(self._request("GET", f"/{kind}s/{id_}")[kind])
        except _NotFound:
            raise ProviderRefused(f"the project has no {kind} {id_}: see 'hcloud {kind} list'") from None

    def _await_actions(self, server: Server, actions: list[dict[str, Any]]) -> Server:
        """Follow the actions that create, attach and start a server, and return it with the problem that they met.

        Raises `ProviderRefused` if an action has failed and the server is gone, as when its placement fails.
        """
        failed_action = None
        with suppress(ProviderFailed):  # the server exists even if its actions cannot be read
            failed_action = self._find_failed_action(actions)
        if failed_action is None:
            return server

        error = failed_action["error"]
        problem = f"{failed_action['command']} failed: {error['message']} ({error['code']})"
        if self._is_gone(server):
            raise (SoldOut if error["code"] in SOLD_OUT_CODES else ProviderRefused)(problem)
        return replace(server, problem=problem)

    def _find_failed_action(self, actions: list[dict[str, Any]]) -> dict[str, Any] | None:
        """Poll actions in order until one has failed, all have succeeded, or `ACTION_PAUSES_S` is used up."""
        deadline = Deadline()
        pauses_s = list(ACTION_PAUSES_S)
        for action in actions:
            current = action
            while current["status"] == "running" and pauses_s:
                time.sleep(pauses_s.pop(0))
                deadline.check()
                current = self._request("GET", f"/actions/{action['id']}")["action"]
            if current["status"] == "error":
                return current
        return None

    def _is_gone(self, server: Server) -> bool:
        """Return whether the API confirms that a server does not exist."""
        try:
            self._request("GET", f"/servers/{server.id}")
        except ProviderFailed as error:
            return isinstance(error, _NotFound)
        return False

    def _find_earlier_server(self, request: ServerRequest) -> Server:
        """Return the server that has the requested name, if an earlier request for this machine created it."""
        try:
            servers = self.list_servers(request.cluster_id)
        except ProviderFailed:
            servers = []
        for server in servers:
            if server.machine_id == request.machine_id:
                return replace(server, problem="")  # a listed problem is not final
        # This is not reported as a refusal: the server may be ours, and merely missing from a lagging listing.
        raise ProviderFailed(f"a server named {request.name} already exists")

    def _list(self, resource: str, **parameters: str) -> list[dict[str, Any]]:
        """Return a resource's items from all pages. Raises `ProviderFailed` if their number changes meanwhile."""
        deadline = Deadline()
        page = 1
        items: list[dict[str, Any]] = []
        reported_totals = set()
        while page:
            deadline.check()
            response = self._request("GET", f"/{resource}", params={**parameters, "page": page, "per_page": PAGE_SIZE})
            items += response[resource]
            reported_totals.add(response["meta"]["pagination"]["total_entries"])
            next_page = response["meta"]["pagination"]["next_page"]
            page = page + 1 if next_page else 0  # 0 ends the loop
        # A deletion between two pages shifts the later entries, so one that still exists would be skipped.
        if len(reported_totals) > 1:
            raise ProviderFailed(f"the list of {resource} changed while it was read: try again")
        return items

    def _request(self, method: str, path: str, **arguments: Any) -> dict[str, Any]:
        """Send one API request, and translate its errors to the provider's exception types."""
        try:
            # The no-op `auth` stops `requests` from replacing the API token with an entry from ~/.netrc.
            return self._client.request(
                method, path, timeout=REQUEST_TIMEOUT_S, allow_redirects=False, auth=lambda sent: sent, **arguments
            )
        except hcloud.APIException as error:
            raise ERROR_TYPES.get(str(error.code), ProviderFailed)(f"{error.message} ({error.code})") from None
        except OSError as error:
            raise ProviderFailed(f"no response from {self._settings.endpoint}: {error}") from None


def _is_withdrawn(location: Mapping[str, Any]) -> bool:
    """Return whether a server type's deprecation in one of its locations has taken effect."""
    deprecation = location.get("deprecation")
    # Host clock: the date is Hetzner's, and TLS to its API already needs this clock to be about right.
    return deprecation is not None and datetime.fromisoformat(deprecation["unavailable_after"]) <= datetime.now(UTC)


def _parse_server(server: Mapping[str, Any]) -> Server:
    """Convert the API's server. Its address is the first of: public IPv4, private IP, public IPv6."""
    public = server["public_net"]
    addresses = [entry["ip"] for entry in (public["ipv4"], *server["private_net"]) if entry]
    if public["ipv6"]:
        # The API reports the server's IPv6 network, in which the server has the address ::1.
        addresses.append(str(IPv6Network(public["ipv6"]["ip"])[1]))
    problem = f"its status is {server['status']}" if server["status"] in STOPPED_STATUSES else ""
    return build_server(str(server["id"]), server["labels"], addresses[0] if addresses else "", problem)


build_provider = HetznerProvider
