"""Decides which address records one name should gain and lose.

- A name is changed only while all its addresses are the cluster's: a node's, or stored in its `DnsName`.
- An address leaves only while the provider lists a healthy one of the same kind, so the last one never does.
- A name keeps the kinds of address that it has: IPv4 or IPv6, public or private. A new name gets the public ones.
"""

from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from swarmlet.features.ingress.dns_failover.core.health import Addresses
from swarmlet.features.ingress.dns_zone import ADDRESS_TYPES, ALIAS_TYPES, Change, Zone
from swarmlet.model.ids import is_private_address
from swarmlet.model.quantities import format_duration, format_name_list

ADDRESSES_MAX = 12
"""The most healthy addresses of one kind at a name, so that a reply fits into a UDP packet."""
LONG_TTL_S = 300
ADDRESSES_SHOWN_MAX = 3


class NamePlan(Struct, frozen=True):
    """The changes to one name, and the content of its `DnsName`."""

    owned: Collection[str] = ()
    changes: tuple[Change, ...] = ()
    note: str = ""
    problem: str = ""


class _AddressKind(NamedTuple):
    is_ipv6: bool
    is_private: bool


def plan_name(name: str, zone: Zone, owned: Collection[str], addresses: Addresses) -> NamePlan:
    """Plan the changes to a name. `owned` are the addresses in its `DnsName`."""
    listed = zone.list_addresses(name)
    if zone.is_delegated(name):
        return NamePlan(problem=f"it is delegated from the zone {zone.apex}: name its own zone in ingress.dns_hosts")
    if zone.select(name, ALIAS_TYPES):
        return NamePlan(note="it is an alias or may be proxied, and is left alone")
    if wildcard := zone.find_wildcard(name):
        return NamePlan(note=f"it gets its addresses from {wildcard}")
    if listed & addresses.floating:
        return NamePlan(note="it has a floating IP, and is left alone")
    if foreign := listed.difference(addresses.own, owned):
        problem = (
            f"it is left alone, because no ingress node is known at {_format_addresses(foreign)}: "
            "delete those records, or take the name out of ingress.dns_hosts"
        )
        return NamePlan(owned=listed - foreign, problem=problem)

    kinds = set(map(_classify, listed)) or {_AddressKind(is_ipv6, is_private=False) for is_ipv6 in (False, True)}
    changes = []
    for kind in sorted(kinds):
        changes += _plan_kind(name, kind, listed, addresses)
    additions = {change.address for change in changes if not change.is_removal}

    orphans = set() if addresses.recently_healthy is None else listed - addresses.own - addresses.recently_healthy
    problem = ""
    if not listed and not additions:
        problem = "no healthy ingress node has a public address: create a record with the address of one node"
    elif orphans and not changes:
        problem = f"no node has {_format_addresses(orphans)} any more, and none can replace it: delete its record"
    ttl_s = max((record.ttl_s for record in zone.select(name, ADDRESS_TYPES)), default=0)
    note = f"clients keep a dead address for its TTL of {format_duration(ttl_s)}" if ttl_s > LONG_TTL_S else ""
    return NamePlan(listed | additions, tuple(changes), note, problem)


def _plan_kind(name: str, kind: _AddressKind, listed: set[str], addresses: Addresses) -> list[Change]:
    """Plan the changes to a name's addresses of one kind."""
    healthy = {address for address in addresses.healthy if _classify(address) == kind}
    working = listed & healthy
    # While no listed address works, an unproven one is better than none.
    candidates = healthy & addresses.stable if working else healthy
    free_count = max(ADDRESSES_MAX - len(working), 0)
    changes = [Change(name, address) for address in sorted(candidates - listed)[:free_count]]
    if working and addresses.recently_healthy is not None:
        failed = sorted(listed - addresses.recently_healthy)
        changes += [Change(name, address, is_removal=True) for address in failed if _classify(address) == kind]
    return changes


@lru_cache(maxsize=1024)
def _classify(address: str) -> _AddressKind:
    return _AddressKind(is_ipv6=":" in address, is_private=is_private_address(address))


def _format_addresses(addresses: Iterable[str]) -> str:
    return format_name_list(sorted(addresses), ADDRESSES_SHOWN_MAX)
