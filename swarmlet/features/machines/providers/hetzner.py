"""Servers in Hetzner Cloud. API reference: https://docs.hetzner.cloud/reference/cloud.

A project may make 3,600 requests an hour. So nothing is retried, actions are not polled, and the SDK's resource
classes, which load missing attributes with further requests, are not used.
"""

from collections.abc import Mapping
from ipaddress import IPv6Network
from typing import Any

import hcloud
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
SOLD_OUT_CODES = ("resource_unavailable", "placement_error")
REFUSAL_CODES = (
    *("unauthorized", "forbidden", "token_readonly", "rate_limit_exceeded", "resource_limit_exceeded"),
    *("invalid_input", "json_error", "invalid_server_type", "no_subnet_available", "locked", "protected"),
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


class _NameTaken(ProviderRefused):
    """The project already has a server with that name."""


ERROR_TYPES = {
    **dict.fromkeys(REFUSAL_CODES, ProviderRefused),
    **dict.fromkeys(SOLD_OUT_CODES, SoldOut),
    "not_found": _NotFound,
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
            for price in server_type["prices"]:
                if server_type["name"] not in self._settings.sizes or price["location"] not in self._settings.locations:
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
            return _parse_server(self._request("POST", "/servers", json=body)["server"])
        except _NameTaken:
            pass

        # The name is taken. If an earlier request for this machine created that server, return it.
        try:
            servers = self.list_servers(request.cluster_id)
        except ProviderFailed:
            servers = []
        for server in servers:
            if server.machine_id == request.machine_id:
                return server
        # This is not reported as a refusal: the server may be ours, and merely missing from a lagging listing.
        raise ProviderFailed(f"a server named {request.name} already exists")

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


def _parse_server(server: Mapping[str, Any]) -> Server:
    """Convert the API's server. Its address is the first of: public IPv4, private IP, public IPv6."""
    public = server["public_net"]
    addresses = [entry["ip"] for entry in (public["ipv4"], *server["private_net"]) if entry]
    if public["ipv6"]:
        # The API reports the server's IPv6 network, in which the server has the address ::1.
        addresses.append(str(IPv6Network(public["ipv6"]["ip"])[1]))
    return build_server(str(server["id"]), server["labels"], addresses[0] if addresses else "")


build_provider = HetznerProvider
