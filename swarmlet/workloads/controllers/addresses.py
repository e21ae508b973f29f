"""Addresses that the cluster gives: to each service a virtual one, to each node a subnet for its containers. Pure.

They stay as long as their owner is there, and they are in the configured range. They follow from the owner's name where
that place is free: a stack that is removed and deployed again mostly has its old addresses. Two leaders can't give one
to two owners, since its key in the store is the address.

A program may remember a removed service's address, and a forgotten node may still run containers. So a released address
goes back to its owner, and to another one only when no other is left, the oldest first. Decision record 0160.
"""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from itertools import chain
from typing import Any

from swarmlet.model.frozen import Stored
from swarmlet.model.ids import NodeId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import (
    ADDRESSES,
    RELEASED,
    SUBNET_ADDRESSES,
    SUBNETS,
    ReleasedAddress,
    Subnet,
    VirtualAddress,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.subnets import is_within
from swarmlet.model.transaction import Compare, Delete, Transaction, put, write
from swarmlet.workloads.controllers.changes.steps import pack

RESERVED = 2
"""Of the virtual range: the network's own address, and that of the name server. The last one is nobody's either."""
RELEASED_MAX = 1_024
"""Of each kind. The oldest beyond these count as never used."""


def given_addresses(state: ClusterState, virtual: str) -> list[Transaction]:
    """To services. `virtual`: the range; empty where the cluster gives none."""
    usable = range(RESERVED, IPv4Network(virtual).num_addresses - 1) if virtual else range(0)

    def given(address: str, service: Any) -> Stored:
        return VirtualAddress(address=address, service=service)

    return _given(state, ADDRESSES, "service", state.services, virtual, usable, given)


def given_subnets(state: ClusterState, range_: str) -> list[Transaction]:
    """To nodes. `range_`: of containers' own addresses in the whole cluster; empty where engines choose them."""
    first_ones = range(0, IPv4Network(range_).num_addresses, SUBNET_ADDRESSES) if range_ else range(0)

    def given(subnet: str, node: Any) -> Stored:
        return Subnet(subnet=subnet, node=node)

    return _given(state, SUBNETS, "node", state.nodes, range_, first_ones, given)


def _given(
    state: ClusterState,
    prefix: str,
    field: str,
    owners: Collection[str],
    range_: str,
    places: range,
    given: Callable[[str, str], Stored],
) -> list[Transaction]:
    """`field`: of such an object, its owner. `places`: those of the range that can be given."""
    table = state.tables[prefix]
    if not range_:
        return []
    outside = [each for address, each in table.objects.items() if not is_within(address, range_)]
    without = set(owners) - table.by[field].keys() | {getattr(each.value, field) for each in outside}
    releases = pack(_releases(state, prefix, owners, range_), f"{prefix.removesuffix('/')} released")
    released = state.tables[RELEASED].by["kind"].get(prefix, {})
    if not without and len(released) <= RELEASED_MAX:
        return releases
    by_age = sorted(released.values(), key=lambda each: (each.revision, each.key))
    oldest_first = {each.value.address: each.value.owner for each in by_age}
    taken = table.objects.keys() - {each.value.key.removeprefix(prefix) for each in outside}
    found = dict(_found(without & set(owners), IPv4Network(range_), places, taken, oldest_first))
    steps = [each.deleted() for each in outside]
    steps += [write(given(address, owner), None) for owner, address in found.items()]
    forgotten = {*found.values(), *list(oldest_first)[:-RELEASED_MAX]}
    steps += [released[address].deleted() for address in sorted(forgotten & released.keys())]
    return releases + pack(steps, f"{len(without)} of {prefix.removesuffix('/')} given")


def _releases(state: ClusterState, prefix: str, owners: Collection[str], range_: str) -> Iterator[Transaction]:
    """Of owners that are gone. Garbage collection would delete their addresses without a trace."""
    (of,) = KINDS[prefix].owners
    owned = state.tables[prefix].by[of.field]
    for owner in sorted(owned.keys() - owners):
        for address, each in owned[owner].items():
            if of.prefix + owner not in state.unreadable and is_within(address, range_):
                note = ReleasedAddress(address=address, kind=prefix, owner=owner)
                compares = each.compare, Compare(of.prefix + owner, 0)
                yield Transaction(compares, (Delete(each.key), put(note.key, note)))


def _found(
    owners: Collection[str], network: IPv4Network, places: range, taken: Collection[str], released: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """`released`: who had them, the oldest first. Who comes when all are taken gets none."""
    taken, start = set(taken), int(network.network_address)
    spare = [each for each in released if int(IPv4Address(each)) - start in places]
    former = {released[each]: [each] for each in spare}
    for owner in sorted(owners, key=lambda each: (each not in former, each)):
        if len(taken) >= len(places):
            return
        first = zlib.crc32(owner.encode())
        in_turn = (str(network[places[(first + further) % len(places)]]) for further in range(len(places)))
        choices = chain(former.get(owner, ()), (each for each in in_turn if each not in released), spare)
        address = next((each for each in choices if each not in taken), None)
        if address is not None:
            taken.add(address)
            yield owner, address


def without_subnet(state: ClusterState, node: NodeId, range_: str) -> list[str]:
    """What to tell where there is none left for it."""
    if not range_ or node not in state.nodes or state.subnet_of(node) is not None:
        return []
    most = IPv4Network(range_).num_addresses // SUBNET_ADDRESSES
    if len(state.tables[SUBNETS].objects) < most:
        return []  # it gets one in a moment
    return [f"tasks here have no addresses that other nodes know: {range_} has subnets for {most} nodes"]
