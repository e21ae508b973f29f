"""Which addresses a node calls for its users, and through which proxy. No I/O.

- An address is refused if a connection from the node reaches something there that a user cannot: the node's loopback,
  the cloud's metadata service, and tasks, which admit their node whatever their network policy says.
- Private networks are allowed, since self-hosted forges, registries and backup servers live there.
- The rule is about IP addresses and not names, so callers apply it to the address to which they then connect.

Source for the proxy variables: golang.org/x/net/http/httpproxy.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Self

from msgspec import Struct, field
from msgspec.structs import replace
from yarl import URL

from swarmlet.model.ids import Address, is_metadata_address
from swarmlet.outbound.errors import AddressRefused, ConnectionFailed

ANY_PORT = 0
PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
NEVER_PROXIED = ("localhost", "127.0.0.0/8", "::1")
_NAT64 = ip_network("64:ff9b::/96")


class OutboundRules(Struct, frozen=True, kw_only=True):
    """A host's rules for connections to addresses that users supply."""

    allowed: tuple[Address, ...] = ()
    """The exceptions in the host's configuration. A port may be `ANY_PORT`."""
    task_networks: tuple[str, ...] = ()
    """The ranges of task and service IPs."""
    proxies: Mapping[str, str] = field(default_factory=dict)
    """The values of `PROXY_VARIABLES`. See `use_proxies_of`."""
    trusted_hosts: frozenset[str] = frozenset()
    """Each `HOST[:PORT]` to which HTTP requests may go whatever its address is. See `trust_hosts`."""
    checks_addresses: bool = True
    """False only in the CLI, which runs with its user's own network access and so needs no restrictions."""

    @classmethod
    def for_cli(cls, environment: Mapping[str, str]) -> Self:
        """Return the rules of a command that runs with its user's own access to the network."""
        return cls(checks_addresses=False).use_proxies_of(environment)

    def use_proxies_of(self, environment: Mapping[str, str]) -> Self:
        """Return rules with the proxies that an environment names."""
        variables = normalize_proxy_variables(environment)
        return replace(self, proxies={name: variables[name] for name in PROXY_VARIABLES if name in variables})

    def trust_hosts(self, hosts: Iterable[str]) -> Self:
        """Return rules that also allow each `HOST[:PORT]`. The hosts must come from an admin, never from a user."""
        return replace(self, trusted_hosts=self.trusted_hosts.union(hosts))

    def trust_configured_url(self, url: str) -> Self:
        """Return rules that also allow the server of a URL from the configuration."""
        with suppress(ValueError):  # the request reports a malformed URL
            return self.trust_hosts([URL(url).host_port_subcomponent or ""])
        return self

    def check_address(self, host: str, port: int) -> None:
        """Raise `AddressRefused` unless an IP address may be called, and `ValueError` if `host` is a name."""
        address = _parse_destination(host)
        destination = Address(str(address), port)
        is_exception = destination in self.allowed or Address(destination.host, ANY_PORT) in self.allowed
        forbidden_kind = self._describe_if_forbidden(address)
        if forbidden_kind and self.checks_addresses and not is_exception:
            raise AddressRefused(str(destination), forbidden_kind)

    def find_proxy(self, url: URL) -> str | None:
        """Return the URL of the proxy for an HTTP or HTTPS server, if it has one. Raises `ConnectionFailed`."""
        variable = f"{url.scheme.upper()}_PROXY"
        proxy = self.proxies.get(variable)
        if not proxy:
            return None
        no_proxy_entries = self.proxies.get("NO_PROXY", "").lower().split(",")
        for entry in (*NEVER_PROXIED, *no_proxy_entries):
            if _matches_no_proxy_entry(url, entry.strip()):
                return None
        if proxy.startswith("socks"):
            raise ConnectionFailed(f"{variable} names a SOCKS proxy, which is not supported: use an HTTP proxy")
        return proxy if "://" in proxy else f"http://{proxy}"

    def _describe_if_forbidden(self, address: IPv4Address | IPv6Address) -> str:
        """Return the kind of forbidden address that this is, for an error message, or "" if it may be called."""
        if address.is_loopback or address.is_unspecified or address.is_link_local or is_metadata_address(str(address)):
            return "a loopback or metadata address"
        if any(address in ip_network(network) for network in self.task_networks):
            return "the address of a task or a service"
        return ""


def normalize_proxy_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment with its proxy variables in upper case, since both spellings are in use."""
    normalized = {}
    for name, value in environment.items():
        normalized_name = name.upper() if name.endswith("_proxy") else name
        normalized[normalized_name] = value
    return normalized


def _parse_destination(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address. For an IPv4-mapped or NAT64 address, return the IPv4 address in its last four bytes."""
    host_without_zone = host.partition("%")[0]  # as in `fe80::1%eth0`
    address = ip_address(host_without_zone)
    if isinstance(address, IPv6Address) and (address.ipv4_mapped or address in _NAT64):
        return ip_address(address.packed[-4:])
    return address


def _matches_no_proxy_entry(url: URL, entry: str) -> bool:
    """Return whether an entry of NO_PROXY, which is a network or a domain with an optional port, covers a URL."""
    with suppress(ValueError):  # the host is not an IP address, or the entry is not a network
        return ip_address(url.host or "") in ip_network(entry, strict=False)
    if entry == "*":
        return True

    # The entry is a domain. With a leading dot it matches only subdomains, and otherwise also the domain itself.
    domain = entry.removeprefix("*").removesuffix(f":{url.port}")
    if domain.startswith("."):
        return (url.host or "").endswith(domain)
    # The added dots keep `example.com` from matching `badexample.com`.
    return domain != "" and f".{url.host}".endswith(f".{domain}")
