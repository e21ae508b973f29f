"""Performs one action on DNS records, with Lexicon and dnspython. It is a separate program because both block.

It reads a JSON request from standard input, so that no credential is in an argument list, and prints a JSON reply.
It connects only to the guard (`swarmlet.outbound.guard`) and to DNS servers.

Lexicon's own `Client` is not used. It downloads the public suffix list to guess the zone, and does not see that boto3
is available while that is packed.
"""

import json
import os
import resource
import ssl
import sys
import time
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout, suppress
from difflib import get_close_matches
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.resolver
import dns.zone
from lexicon._private.discovery import find_providers, load_provider_module
from lexicon.config import ConfigResolver

from swarmlet._util.interpreter import forbid_core_dumps
from swarmlet._util.packed_wheels import PackedWheelFinder
from swarmlet.outbound.confinement import confine_to_guard

MEMORY_BYTES_MAX = 512 << 20
CNAMES_MAX = 10
QUERY_TIMEOUT_S = 3.0
POLL_S = 2.0
SETTLE_S = 5.0
"""The wait after the name servers have the record. With anycast, the CA asks other instances of them."""
BLIND_WAIT_S = 60.0
"""The wait if no name server can be asked, as behind a firewall that allows only the local resolver."""
ESCAPED_STAR = "\\052"
"""Route 53's spelling of a wildcard's first label."""
ZONE_RECORDS_MAX = 10_000
TRANSFER_TIMEOUT_S = 30.0
OWN_OPTIONS = ("provider", "zone", "resolver", "ttl")
UNSUPPORTED_PROVIDERS = ("auto", "localzone", "gransy", "oci", "qcloud", "softlayer")
"""The first two run programs or write files on the node. The others need libraries that are not installed."""


class ActionFailed(Exception):
    """An action has failed for a reason that the message states."""


def locate(name: str, options: Mapping[str, str]) -> dict[str, str]:
    """Return the name at the end of a name's CNAME records, and the zone of that name."""
    resolver = _create_resolver(options)
    for _ in range(CNAMES_MAX):
        parent = name.partition(".")[2]
        # The resolver would remember that the name does not exist, and a private CA may use the same resolver.
        if _is_absent(name, _list_name_servers(parent, resolver)):
            return {"name": name, "zone": _find_zone(parent, options, resolver)}
        target = _find_cname(name, resolver)
        # A wildcard CNAME, as in `*.example.org`, answers for this name only until the TXT record exists.
        if not target or target == _find_cname(f"_swarmlet-wildcard.{parent}", resolver):
            return {"name": name, "zone": _find_zone(name, options, resolver)}
        name = target
    raise ActionFailed(f"it has more than {CNAMES_MAX} CNAME records in a row")


def change(action: str, record: Mapping[str, str], options: Mapping[str, str]) -> None:
    """Create or delete a TXT record at the provider."""
    provider = _connect(record["zone"], options)
    _change_record(provider, action == "delete", "TXT", record["name"], record["value"])
    provider.cleanup()


def list_zone(domain: str, options: Mapping[str, str]) -> tuple[str, list[dict[str, Any]]]:
    """Return the zone that holds a domain, and all its records."""
    zone = _find_zone(domain, options, _create_resolver(options))
    provider = _connect(zone, options)
    records = _transfer_zone(provider) if options["provider"] == "ddns" else provider.list_records()
    provider.cleanup()
    if len(records) > ZONE_RECORDS_MAX:
        raise ActionFailed(f"the zone has more than {ZONE_RECORDS_MAX} records")
    return zone, [_normalize_record(record, options["provider"]) for record in records]


def change_addresses(zone: str, changes: Sequence[Mapping[str, Any]], options: Mapping[str, str]) -> None:
    """Create and delete address records. A change that fails holds up no other, unless it has met a rate limit."""
    provider = _connect(zone, options)
    errors = []
    for change in changes:
        address = change["address"]
        name = change["name"].replace("*", ESCAPED_STAR) if options["provider"] == "route53" else change["name"]
        try:
            _change_record(provider, change["is_removal"], "AAAA" if ":" in address else "A", name, address)
        except Exception as error:
            if _find_status(error) == HTTPStatus.TOO_MANY_REQUESTS:
                raise
            errors.append(error)
    provider.cleanup()
    if errors:
        raise errors[0]


def _transfer_zone(provider: Any) -> list[dict[str, Any]]:
    """Return the records of an RFC 2136 server by a signed zone transfer. Lexicon's own listing fails for it."""
    (key_name,) = provider.keyring
    signing = {"keyring": provider.keyring, "keyname": key_name}
    messages = dns.query.xfr(provider.endpoint, provider.zone, lifetime=TRANSFER_TIMEOUT_S, relativize=False, **signing)
    return [
        {"name": name.to_text(), "type": data.rdtype.name, "content": data.to_text(), "ttl": ttl_s}
        for name, ttl_s, data in dns.zone.from_xfr(messages, relativize=False).iterate_rdatas()
    ]


def _normalize_record(record: Mapping[str, Any], provider_name: str) -> dict[str, Any]:
    """Return the fields of a `dns_zone.Record`, without the providers' differences in spelling."""
    name = record["name"].lower().rstrip(".").removeprefix("@.").replace(ESCAPED_STAR, "*")
    ttl_s = int(record.get("ttl") or 0)
    if record["type"] not in ("A", "AAAA"):
        return {"name": name, "type": record["type"]}
    # Lexicon does not say which of Cloudflare's records are proxied, but those all have the automatic TTL of 1. An
    # address that is added again would not be proxied.
    may_be_proxied = provider_name == "cloudflare" and ttl_s == 1
    with suppress(ValueError):  # an alias of Route 53 has a name as its content
        if not may_be_proxied:
            return {"name": name, "type": record["type"], "content": str(ip_address(record["content"])), "ttl_s": ttl_s}
    return {"name": name, "type": "ALIAS"}


def _change_record(provider: Any, is_removal: bool, record_type: str, name: str, content: str) -> None:
    if is_removal:
        result = provider.delete_record(None, record_type, name, content)
    else:
        result = provider.create_record(record_type, name, content)
    if result is False:
        raise ActionFailed(f"{provider.provider_name} has refused the change")


def _connect(zone: str, options: Mapping[str, str]) -> Any:
    """Return Lexicon's provider for a zone, logged in."""
    provider_class, defaults = _load_provider(options)
    provider_options = {name: value for name, value in options.items() if name not in OWN_OPTIONS}
    settings: dict[str, Any] = {"provider_name": options["provider"], "domain": zone}
    # Some providers look for the zone among their own options.
    settings[options["provider"]] = {**defaults, **provider_options, "domain": zone}
    if "ttl" in options:
        settings["ttl"] = int(options["ttl"])

    config = ConfigResolver().with_dict(settings)  # type: ignore[no-untyped-call]
    provider = provider_class(config)
    provider.authenticate()
    return provider


def wait_for_propagation(record: Mapping[str, str], options: Mapping[str, str], wait_s: float) -> None:
    """Wait until each of the zone's name servers that responds has the record, or for `wait_s`.

    A timeout is no failure, because only the CA's view counts, and this node may see an internal copy of the zone.
    """
    deadline = time.monotonic() + wait_s
    servers = _list_name_servers(record["zone"], _create_resolver(options))
    while time.monotonic() < deadline:
        answers = {_has_record(server, record) for server in servers}
        if False not in answers:
            time.sleep(SETTLE_S if True in answers else BLIND_WAIT_S)
            return
        time.sleep(POLL_S)


def _create_resolver(options: Mapping[str, str]) -> dns.resolver.Resolver:
    if "resolver" not in options:
        return dns.resolver.Resolver()
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers = [options["resolver"]]
    return resolver


def _find_zone(name: str, options: Mapping[str, str], resolver: dns.resolver.Resolver) -> str:
    """Return the zone that holds a name: the option `zone` if the name is in that, or else the zone in DNS."""
    zone = options.get("zone", "").rstrip(".")
    if f".{name}".endswith(f".{zone}"):
        return zone
    return dns.resolver.zone_for_name(name, resolver=resolver).to_text(omit_final_dot=True)


def _find_cname(name: str, resolver: dns.resolver.Resolver) -> str:
    """Return the target of a name's CNAME record, or an empty string."""
    try:
        answer = resolver.resolve(f"{name}.", "CNAME")
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        return ""
    return str(answer[0]).rstrip(".").lower()


def _list_name_servers(name: str, resolver: dns.resolver.Resolver) -> list[str]:
    """Return the addresses of the name servers of a name's zone, as far as they can be looked up."""
    addresses: list[str] = []
    with suppress(dns.exception.DNSException):
        apex = dns.resolver.zone_for_name(name, resolver=resolver)
        for server in resolver.resolve(apex, "NS"):
            with suppress(dns.exception.DNSException):
                addresses += resolver.resolve_name(server.to_text()).addresses()
    return addresses


def _query(server: str, name: str) -> dns.message.Message | None:
    """Ask a name server for a name's TXT records. Return None if it does not respond."""
    try:
        response, _used_tcp = dns.query.udp_with_fallback(dns.message.make_query(name, "TXT"), server, QUERY_TIMEOUT_S)
    except (dns.exception.DNSException, OSError):
        return None
    return response


def _is_absent(name: str, servers: Sequence[str]) -> bool:
    """Return whether the first name server that responds has no record of any type for a name."""
    for server in servers:
        if (response := _query(server, name)) is not None:
            return response.rcode() == dns.rcode.NXDOMAIN and not response.answer
    return False


def _has_record(server: str, record: Mapping[str, str]) -> bool | None:
    """Return whether a name server has the record, or None if it does not respond for that zone."""
    response = _query(server, record["name"])
    if response is None or response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return None
    return any(record["value"] in records.to_text() for records in response.answer)


def _load_provider(options: Mapping[str, str]) -> tuple[Any, dict[str, Any]]:
    """Return the provider's class and its default options, after checking the names of the provider and options."""
    name = options["provider"]
    providers = sorted(set(find_providers()) - set(UNSUPPORTED_PROVIDERS))
    if name not in providers:
        similar_names = get_close_matches(name, providers, n=1)
        hint = f"did you mean {similar_names[0]}?" if similar_names else "see the ingress guide"
        raise ActionFailed(f"the secret names an unknown provider; {hint}")

    provider_class = load_provider_module(name).Provider
    parser = ArgumentParser()
    provider_class.configure_parser(parser)
    defaults = vars(parser.parse_args([]))
    # The unknown name is not quoted, because it could be part of a credential.
    if not options.keys() <= {*defaults, *OWN_OPTIONS}:
        raise ActionFailed(f"the secret has an unknown option; {name} takes {', '.join(sorted(defaults))}")
    return provider_class, defaults


def _describe_error(error: Exception) -> str:
    """Return the cause of a failure. The agent hides credentials in it."""
    if isinstance(error, ActionFailed):
        return str(error)
    # An HTTP error's own message quotes the URL, which may hold a signed request.
    status = _find_status(error)
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return "the provider's rate limit is reached"
    if status:
        return f"the provider responded with status {status}; check the credentials, and that it hosts this zone"
    return f"{type(error).__name__}: {error}"


def _find_status(error: Exception) -> int | None:
    return getattr(getattr(error, "response", None), "status_code", None)


def _run(request: Mapping[str, Any]) -> dict[str, Any]:
    """Perform a request's action, and return the reply."""
    record = request["record"]
    options = request["options"]
    try:
        match request["action"]:
            case "locate":
                record |= locate(record["name"], options)
            case "confirm":
                wait_for_propagation(record, options, request["wait_s"])
            case "list":
                zone, records = list_zone(record["name"], options)
                return {"record": record | {"zone": zone}, "records": records}
            case "change":
                change_addresses(record["zone"], request["changes"], options)
            case action:
                change(action, record, options)
    except Exception as error:  # noqa: BLE001 - each provider raises its own kinds
        return {"record": record, "problem": _describe_error(error)}
    return {"record": record}


if __name__ == "__main__":
    forbid_core_dumps()
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    fields = json.loads(sys.stdin.readline())
    confine_to_guard(fields["guard"], allows_dns=True)
    sys.meta_path.append(PackedWheelFinder(Path(fields["libraries"])))
    # Trust the system's CAs, and use none of this host's saved passwords or cloud credentials.
    os.environ.update(REQUESTS_CA_BUNDLE=ssl.get_default_verify_paths().cafile or "", HOME=os.devnull)
    with redirect_stdout(sys.stderr):
        reply = _run(fields)
    json.dump(reply, sys.stdout)
