"""Deciding which steps turn hosts into nodes.

A plan is derived only from the current state of the hosts and the cluster; progress is not recorded anywhere. An
interrupted setup therefore resumes with its missing steps. If any host is unsuitable, no host gets a plan.
The "founder" is the first host of a new cluster.
"""

import re
from collections.abc import Iterator, Sequence
from enum import StrEnum
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import NamedTuple

from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.machines.release.systems import Target, detect_target
from swarmlet.features.machines.ssh.declaration import DeclaredHost
from swarmlet.features.machines.ssh.facts import HostFacts, IpAddress
from swarmlet.features.machines.ssh.reach import Peer, Reach
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NAME_PATTERN

VOTERS_DESIRED = 3


class Step(StrEnum):
    """A step of a host's setup, in the order in which they run."""

    INSTALL = "install"
    ALLOW_API = "add-sudo-rule"
    CREATE = "create-cluster"
    RESTORE = "restore-cluster"
    JOIN = "join"
    START = "start"
    RECORD = "record"


class Member(NamedTuple):
    """A node that is in the cluster already."""

    id: str
    name: str
    address: IpAddress | None
    role: NodeRole
    ssh: str
    peer: Peer | None = None
    """The addresses at which its connectivity is tested. None unless the node is alive."""
    is_outbound_only: bool = False


class SetupInputs(NamedTuple):
    """The cluster that the hosts should be part of."""

    members: Sequence[Member] = ()
    network: IPv4Network | IPv6Network | None = None
    creates_cluster: bool = False
    """Whether the first host founds the cluster."""
    restores_cluster: bool = False
    """Whether it founds the cluster from a backup."""
    is_founder_known: bool = False
    """Whether the user's CLI context already names the first host, so that a cluster found there is our own."""
    has_ssh_context: bool = True
    """Whether the user's CLI context reaches the API over SSH, so that new voters are added to it."""
    reach: Reach = Reach({})
    """The results of the connectivity tests between the hosts. Empty before those tests."""


class HostPlan(FrozenModel):
    """The node that a host will be, and the steps that are missing."""

    ssh: str
    name: str
    address: str
    is_address_fixed: bool
    """Whether the address is written to its configuration. Otherwise the node follows the host's addresses."""
    is_outbound_only: bool
    role: NodeRole
    target: Target
    steps: tuple[Step, ...]


class Unsuitable(SwarmletError):
    """A host cannot become the node that was asked for."""


def plan_hosts(hosts: Sequence[tuple[DeclaredHost, HostFacts]], inputs: SetupInputs) -> list[HostPlan]:
    """Return a plan for each host. Raises `ActionFailed` with a line for each unsuitable host."""
    members = {member.id: member for member in inputs.members}
    owner_by_name = {member.name: member.id for member in inputs.members}
    peers = [member.peer for member in inputs.members if member.peer]
    # Count the existing voters that accept connections, and the new hosts that the user has declared as voters.
    voter_count = sum(member.role is NodeRole.VOTER and not member.is_outbound_only for member in inputs.members)
    voter_count += sum(host.role is NodeRole.VOTER and facts.node_id not in members for host, facts in hosts)

    plans = []
    problems = []
    destination_by_identity: dict[str, str] = {}
    for index, (host, facts) in enumerate(hosts):
        member = members.get(facts.node_id)
        is_founder = inputs.creates_cluster and index == 0
        try:
            # Reject a host that is listed twice. It has the ID of the same running system (`instance`), or the same
            # node ID, as an earlier one.
            for identity in filter(None, (facts.instance, facts.node_id)):
                if identity in destination_by_identity:
                    earlier_destination = destination_by_identity[identity]
                    raise Unsuitable(
                        f"it is the same host as {earlier_destination}, or a copy of its disk: list it once"
                    )
                destination_by_identity[identity] = host.ssh
            # An interrupted run may have created the cluster on this host, without starting it.
            is_own_new_cluster = is_founder and inputs.is_founder_known and not members
            _check_membership(facts, member, is_own_new_cluster=is_own_new_cluster)
            _check_role(host, member, is_founder)

            name = _choose_name(host, facts)
            is_outbound_only = inputs.reach.is_outbound_only(name) or bool(member and member.is_outbound_only)
            # Choose the role. `voter_count` already includes members and declared voters, but not voters chosen here.
            if member:
                role = member.role
            elif host.role:
                role = host.role
            elif is_founder or (voter_count < VOTERS_DESIRED and not is_outbound_only):
                role = NodeRole.VOTER
                voter_count += 1
            else:
                role = NodeRole.NODE

            address = _find_fixed_address(facts, member, inputs, name)
            plan = HostPlan(
                ssh=host.ssh,
                name=name,
                address=str(address or facts.routed_address),
                is_address_fixed=address is not None,
                is_outbound_only=is_outbound_only,
                role=role,
                target=_check_system(host, facts),
                steps=(),
            )

            _reserve_name(plan, owner_by_name, member.id if member else host.ssh, inputs.members)
            _check_collisions(facts)
            # Connectivity is checked only for a host whose agent has never run.
            if not facts.has_run:
                peer = _describe_peer(plan, facts)
                _check_ip_versions(peer, peers)
                peers.append(peer)
                _check_reach(plan, inputs.reach, is_founder)
            steps = tuple(_list_steps(plan, facts, member, inputs, is_founder))
            plans.append(plan.model_copy(update={"steps": steps}))
        except SwarmletError as error:
            problems.append(f"{host.ssh}: {error}")

    if problems:
        raise ActionFailed("UnsuitableHost", "\n".join(problems))
    return plans


def list_peers(hosts: Sequence[tuple[HostPlan, HostFacts]], members: Sequence[Member]) -> list[Peer]:
    """Return the peers whose connectivity is tested, voters first.

    These are the live members that accept connections, and the hosts whose agents have never run.
    """
    voters: list[Peer] = []
    workers: list[Peer] = []
    for member in members:
        if member.peer and not member.is_outbound_only:
            group = voters if member.role is NodeRole.VOTER else workers
            group.append(member.peer)
    for plan, facts in hosts:
        if not facts.has_run:
            group = voters if plan.role is NodeRole.VOTER else workers
            group.append(_describe_peer(plan, facts))
    return voters + workers


def fit_release(plan: HostPlan, facts: HostFacts, release_id: str, targets: Sequence[Target]) -> HostPlan:
    """Return the plan, without its install step if the host already has the release.

    Raises `ActionFailed` if the release is not built for the host's Python version and architecture.
    """
    needs_install = Step.INSTALL in plan.steps and facts.release_id != release_id
    if not needs_install:
        return plan.model_copy(update={"steps": tuple(step for step in plan.steps if step is not Step.INSTALL)})
    if plan.target not in targets:
        needed = f"Python {plan.target.python} on {plan.target.architecture}"
        message = f"{plan.ssh}: release {release_id} has no wheels for {needed}: pass one that has with --release"
        raise ActionFailed("UnsuitableHost", message)
    return plan


def _check_system(host: DeclaredHost, facts: HostFacts) -> Target:
    """Return the host's Python version and architecture. Raises `SwarmletError` if its system is unsupported."""
    # On an unsupported system the installer adds no packages, so the host must already have Podman and Python.
    may_be_unsupported = host.allow_unsupported_os and facts.has_podman
    target = detect_target(facts.os_release, facts.machine, facts.python if may_be_unsupported else None)
    if not facts.has_systemd:
        raise Unsuitable("it does not run systemd, which must start the agent: use a host that does")
    if facts.python and facts.python != target.python:  # a missing Python is fine: the installer adds it
        raise Unsuitable(f"/usr/bin/python3 is {facts.python}: restore the distribution's Python {target.python}")
    return target


def _check_membership(facts: HostFacts, member: Member | None, *, is_own_new_cluster: bool) -> None:
    """Raise `Unsuitable` if the host has been a node, but is not a member of this cluster."""
    has_been_node = facts.has_certificate or facts.has_run or facts.is_running
    if has_been_node and member is None and not is_own_new_cluster:
        raise Unsuitable(
            "it belongs to another cluster, or was removed from this one: 'swarmlet context create' connects to that "
            "cluster, and 'swarmlet uninstall --purge' on the host deletes its membership and its data"
        )


def _check_role(host: DeclaredHost, member: Member | None, is_founder: bool) -> None:
    """Raise `Unsuitable` if the requested role differs from a member's role, or the first host would not vote."""
    if member and host.role not in (None, member.role):
        command = "promote" if host.role is NodeRole.VOTER else "demote"
        raise Unsuitable(f"it has the role {member.role}: change that with 'swarmlet machine {command} {member.name}'")
    if is_founder and not member and host.role is NodeRole.NODE:
        raise Unsuitable("the first host of a cluster must have the role voter: list another host first")


def _check_collisions(facts: HostFacts) -> None:
    if any(collision.is_fatal for collision in facts.collisions):
        raise Unsuitable("; ".join(collision.message for collision in facts.collisions))


def _describe_peer(plan: HostPlan, facts: HostFacts) -> Peer:
    """Return the addresses and port at which other nodes may reach a planned host, main address first."""
    address = ip_address(plan.address)
    # A node that is configured with one of its local addresses uses only that address.
    other_addresses = () if plan.is_address_fixed and address in facts.addresses else facts.addresses
    return Peer(plan.name, tuple(dict.fromkeys((address, *other_addresses))), facts.port)


def _check_ip_versions(peer: Peer, others: Sequence[Peer]) -> None:
    """Raise `Unsuitable` if the peer shares no IP version (IPv4 or IPv6) with one of the other peers."""
    versions = {address.version for address in peer.addresses}
    for other in others:
        if versions.isdisjoint(address.version for address in other.addresses):
            address = peer.addresses[0]
            other_address = other.addresses[0]
            problem = (
                f"it has only IPv{address.version} ({address}), "
                f"and {other.name} only IPv{other_address.version} ({other_address})"
            )
            raise Unsuitable(f"{problem}: give one of them an address of the other kind")


def _check_reach(plan: HostPlan, reach: Reach, is_founder: bool) -> None:
    """Raise `Unsuitable` if a required connection failed its test, or if a voter would accept no connections."""
    if problem := reach.find_problem(plan.name):
        raise Unsuitable(problem)
    if reach.is_outbound_only(plan.name) and plan.role is NodeRole.VOTER:
        reachable_host = reach.find_reachable_host() or "a host that accepts connections"
        role = "the first host" if is_founder else "a voter"
        remedy = f"list {reachable_host} first" if is_founder else "make it a worker"
        raise Unsuitable(f"{reach.describe_silence(plan.name)}, which {role} must: open or forward them, or {remedy}")


def _choose_name(host: DeclaredHost, facts: HostFacts) -> str:
    """Return the node's name: from an earlier setup, else from the user, else derived from the hostname."""
    if facts.node_name and host.name not in (None, facts.node_name):
        raise Unsuitable(f"it is set up as {facts.node_name}, and a node cannot be renamed: use that name")
    from_hostname = re.sub(r"[^a-z0-9_-]", "-", facts.hostname.partition(".")[0].lower()).strip("-_")
    name = facts.node_name or host.name or from_hostname
    if not re.fullmatch(NAME_PATTERN, name):
        raise Unsuitable(f"its hostname is not a valid node name: choose one, as in NAME={host.ssh}")
    return name


def _find_fixed_address(facts: HostFacts, member: Member | None, inputs: SetupInputs, name: str) -> IpAddress | None:
    """Return the address to write to the node's configuration, or None to let the node use its routed address.

    In order of precedence: its existing address, its public address behind NAT, or a local address within `--network`.
    """
    existing_address = (member and member.address) or facts.configured_address
    if existing_address:
        if inputs.network is not None and existing_address not in inputs.network:
            raise Unsuitable(
                f"it is set up with the address {existing_address}: change that in /etc/swarmlet/node.toml"
            )
        return existing_address

    # Behind NAT, use the public address, unless the user has chosen a network or the probes got no response there.
    if facts.nat_address and not inputs.network and not inputs.reach.is_unreachable_at(name, facts.nat_address):
        return facts.nat_address

    allowed_addresses = [address for address in facts.addresses if inputs.network is None or address in inputs.network]
    if facts.routed_address in allowed_addresses:
        # The node would choose this address itself, so it is fixed only to keep the node within `--network`.
        return facts.routed_address if inputs.network else None

    # Without a usable route, the choice must be unambiguous. IPv4 is preferred.
    address_list = ", ".join(map(str, facts.addresses)) or "none"
    if not allowed_addresses and inputs.network:
        raise Unsuitable(f"none of its addresses ({address_list}) is in {inputs.network}: attach it to that network")
    preferred = [address for address in allowed_addresses if address.version == 4] or allowed_addresses
    if len(preferred) != 1:
        raise Unsuitable(f"the address for the other nodes is unclear ({address_list}): select it with --network")
    return preferred[0]


def _reserve_name(plan: HostPlan, owner_by_name: dict[str, str], owner: str, members: Sequence[Member]) -> None:
    """Reserve the plan's node name for `owner`, a node ID or SSH destination. Raises `Unsuitable` if it is taken."""
    if owner_by_name.setdefault(plan.name, owner) != owner:
        remedy = f"choose another, as in NAME={plan.ssh}"
        if any(member.name == plan.name for member in members):
            remedy += ", or remove a node that is gone with 'swarmlet machine rm --force'"
        raise Unsuitable(f"the name {plan.name} is taken: {remedy}")


def _list_steps(
    plan: HostPlan, facts: HostFacts, member: Member | None, inputs: SetupInputs, is_founder: bool
) -> Iterator[Step]:
    """Yield the setup steps that a host still needs, in order."""
    # A host that has joined keeps its installed release. Only an upgrade changes that.
    keeps_release = facts.is_running or (facts.has_certificate and facts.release_id)
    if not keeps_release:
        yield Step.INSTALL
    # The CLI reaches a voter's API through SSH and sudo, where it cannot type a password.
    if facts.needs_sudo_rule and plan.role is NodeRole.VOTER and inputs.has_ssh_context:
        yield Step.ALLOW_API
    if not facts.is_running:
        founds_cluster = is_founder and member is None
        has_joined = facts.has_certificate and facts.is_configured
        if founds_cluster:
            if not facts.has_run:  # if its agent has ever run, an earlier attempt has created the cluster
                yield Step.RESTORE if inputs.restores_cluster else Step.CREATE
        elif not has_joined:
            yield Step.JOIN
        yield Step.START
    if member is None or member.ssh != plan.ssh:
        yield Step.RECORD  # store the SSH destination in the node's record
