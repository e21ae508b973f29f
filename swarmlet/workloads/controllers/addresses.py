"""IP address management: allocate a service IP to each service and a container subnet to each node.

An address is kept while its owner exists and it lies in the configured range. It is derived from a hash of the owner's
name, so a redeployed stack usually gets its old addresses. The address is the store key, so two leaders cannot allocate
it twice.

Clients may cache a removed service's IP, and a forgotten node may still run containers. A released address is therefore
held for its former owner, and reused for others (oldest first) only when no other is free.
"""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from itertools import chain
from typing import Any

from msgspec import Struct

from swarmlet.model.frozen import StoredModel
from swarmlet.model.ids import NodeId
from swarmlet.model.kinds import KINDS
from swarmlet.model.objects import (
    ADDRESSES,
    RELEASED,
    SUBNET_ADDRESSES,
    SUBNETS,
    ReleasedAddress,
    ServiceIp,
    Subnet,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.subnets import is_in_cidr
from swarmlet.model.transaction import Delete, RevisionPrecondition, Transaction, build_write, put
from swarmlet.workloads.controllers.changes.steps import batch_transactions

RESERVED_ADDRESSES = 2
"""The number of addresses skipped at the start of the service IP range: the network address and the DNS server."""
RELEASED_MAX = 1_024
"""The number of released addresses whose former owner is remembered, per pool. Older ones count as never used."""


class _AddressPool(Struct, frozen=True):
    """A range of addresses, and the objects that each need one of them."""

    prefix: str
    """The key prefix of the stored allocations."""
    owner_field: str
    """The field of an allocation that names its owner."""
    owners: Collection[str]
    """The ids of the services or nodes that should each have an address."""
    cidr: str
    offsets: range
    """The usable addresses, counted from the start of the range."""
    build_allocation: Callable[[str, str], StoredModel]
    """Builds the stored object from an address and its owner."""


def allocate_service_ips(state: ClusterState, cidr: str) -> list[Transaction]:
    """Allocate and release service IPs in the CIDR range `cidr`. An empty range disables service IPs."""
    if not cidr:
        return []

    def build_allocation(address: str, service: Any) -> StoredModel:
        return ServiceIp(address=address, service=service)

    # The last address of the range, its broadcast address, is not used either.
    offsets = range(RESERVED_ADDRESSES, IPv4Network(cidr).num_addresses - 1)
    return _allocate(state, _AddressPool(ADDRESSES, "service", state.services, cidr, offsets, build_allocation))


def allocate_node_subnets(state: ClusterState, cidr: str) -> list[Transaction]:
    """Allocate and release node subnets in the CIDR range `cidr`. If it is empty, the engines choose addresses."""
    if not cidr:
        return []

    def build_allocation(subnet: str, node: Any) -> StoredModel:
        return Subnet(subnet=subnet, node=node)

    # A subnet is identified by its first address.
    offsets = range(0, IPv4Network(cidr).num_addresses, SUBNET_ADDRESSES)
    return _allocate(state, _AddressPool(SUBNETS, "node", state.nodes, cidr, offsets, build_allocation))


def _allocate(state: ClusterState, pool: _AddressPool) -> list[Transaction]:
    """Release the addresses of deleted owners (services or nodes), and allocate one to each owner that lacks one."""
    allocations = state.tables[pool.prefix]  # keyed by address, and indexed by owner in `by`
    kind_name = pool.prefix.removesuffix("/")
    releases = batch_transactions(_release_orphaned(state, pool), f"{kind_name} released")

    # An owner needs an address if it has none, or if a change of the configured range has left its address outside.
    out_of_range = [stored for address, stored in allocations.objects.items() if not is_in_cidr(address, pool.cidr)]
    displaced_owners = {getattr(stored.value, pool.owner_field) for stored in out_of_range}
    existing_owners = set(pool.owners)
    owners_with_address = allocations.by[pool.owner_field].keys()
    owners_in_need = (existing_owners - owners_with_address) | displaced_owners

    # A release record remembers who last had a free address, because clients may still have that address cached.
    release_records = state.tables[RELEASED].by["kind"].get(pool.prefix, {})
    has_too_many_records = len(release_records) > RELEASED_MAX
    if not owners_in_need and not has_too_many_records:
        return releases

    # List the released addresses in the order of their release (the store revision of the record), because the address
    # that was released longest ago is the safest one to reuse.
    former_owners: dict[str, str] = {}
    for record in sorted(release_records.values(), key=lambda record: (record.revision, record.key)):
        former_owners[record.value.address] = record.value.owner

    # Choose the new addresses.
    out_of_range_addresses = {stored.value.key.removeprefix(pool.prefix) for stored in out_of_range}
    taken_addresses = allocations.objects.keys() - out_of_range_addresses
    recipients = owners_in_need & existing_owners  # the owner of an out-of-range address may have been deleted
    new_addresses = _pick_free_addresses(pool, recipients, taken_addresses, former_owners)

    # Delete the out-of-range allocations and store the new ones. Such a write fails if the address is taken meanwhile.
    writes = [stored.build_delete() for stored in out_of_range]
    for owner, address in new_addresses.items():
        allocation = pool.build_allocation(address, owner)
        writes.append(build_write(allocation, None))

    # Delete the release records of addresses that are in use again, and all but the newest `RELEASED_MAX` records.
    excess_addresses = list(former_owners)[:-RELEASED_MAX]
    forgotten_addresses = {*new_addresses.values(), *excess_addresses} & release_records.keys()
    writes += [release_records[address].build_delete() for address in sorted(forgotten_addresses)]
    return releases + batch_transactions(writes, f"{len(owners_in_need)} of {kind_name} allocated")


def _release_orphaned(state: ClusterState, pool: _AddressPool) -> Iterator[Transaction]:
    """Yield the transactions that free the addresses of deleted owners (services or nodes) and record who had them.

    The general garbage collection would delete these allocations too, but without recording the former owner.
    """
    # An allocation has exactly one kind of owner. `ownership` gives that kind's key prefix and the field that names it.
    (ownership,) = KINDS[pool.prefix].owners
    allocations_by_owner = state.tables[pool.prefix].by[ownership.field]
    missing_owners = allocations_by_owner.keys() - pool.owners
    for owner in sorted(missing_owners):
        owner_key = ownership.prefix + owner
        if owner_key in state.unreadable:
            # The owner still exists. A newer swarmlet version wrote it, so this leader cannot decode it.
            continue
        for address, allocation in allocations_by_owner[owner].items():
            if not is_in_cidr(address, pool.cidr):
                # An address outside the configured range is never reused, so `_allocate` deletes it without a release
                # record.
                continue
            # Replace the allocation with a release record, unless the owner has been created again meanwhile.
            record = ReleasedAddress(address=address, kind=pool.prefix, owner=owner)
            owner_is_absent = RevisionPrecondition(owner_key, revision=0)
            preconditions = (allocation.unchanged_precondition, owner_is_absent)
            yield Transaction(preconditions, (Delete(allocation.key), put(record.key, record)))


def _pick_free_addresses(
    pool: _AddressPool, owners: Collection[str], taken_addresses: Collection[str], former_owners: Mapping[str, str]
) -> dict[str, str]:
    """Choose a free address for each owner, until the range is full.

    `former_owners` maps each released address to its last owner, oldest release first.
    """
    # Collect the released addresses that lie in the pool's current range.
    network = IPv4Network(pool.cidr)
    released_addresses = []
    previous_address_of: dict[str, list[str]] = {}
    for address, owner in former_owners.items():
        offset = int(IPv4Address(address)) - int(network.network_address)
        if offset in pool.offsets:
            released_addresses.append(address)
            previous_address_of[owner] = [address]  # a list, so that it can be chained with other candidates

    def generate_unused_addresses(owner: str) -> Iterator[str]:
        """Yield the addresses that have no former owner, starting at the hash of the owner's name."""
        start = zlib.crc32(owner.encode())
        for distance in range(len(pool.offsets)):
            offset = pool.offsets[(start + distance) % len(pool.offsets)]
            address = str(network[offset])
            if address not in former_owners:
                yield address

    unavailable_addresses = set(taken_addresses)
    new_addresses = {}
    # Owners that had an address before choose first, so that no other owner takes that address.
    for owner in sorted(owners, key=lambda owner: (owner not in previous_address_of, owner)):
        is_range_full = len(unavailable_addresses) >= len(pool.offsets)
        if is_range_full:
            break
        # Prefer the owner's previous address, then one that was never used. An address that another owner has released
        # is the last resort, because clients may still have it cached.
        candidates = chain(previous_address_of.get(owner, ()), generate_unused_addresses(owner), released_addresses)
        for address in candidates:
            if address not in unavailable_addresses:
                unavailable_addresses.add(address)
                new_addresses[owner] = address
                break
    return new_addresses


def subnet_exhaustion_warnings(state: ClusterState, node: NodeId, cidr: str) -> list[str]:
    """Return a warning if the node has no subnet because the range is exhausted."""
    if not cidr or node not in state.nodes or state.subnet_of(node) is not None:
        return []
    subnet_count = IPv4Network(cidr).num_addresses // SUBNET_ADDRESSES
    if len(state.tables[SUBNETS].objects) < subnet_count:
        return []  # the next pass allocates one
    return [f"tasks on this node have no cluster-wide addresses: {cidr} only has subnets for {subnet_count} nodes"]
