"""Deciding which steps turn hosts into nodes.

A plan follows from what is on the hosts and in the cluster, and no progress is recorded anywhere else. An interrupted
setup therefore resumes with its missing steps, and a finished one has none. If any host is unsuitable, there is no plan
for the others either.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple

from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.machines.release.systems import Target, detect_target
from swarmlet.machines.ssh.declaration import DeclaredHost
from swarmlet.machines.ssh.facts import HostFacts, IpAddress
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.workloads.admission.nodes import describe_invalid_label

VOTERS_WANTED = 3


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
    labels: Mapping[str, str]
    ssh: str


class Situation(NamedTuple):
    """The cluster that the hosts should be part of."""

    members: Sequence[Member] = ()
    network: IPv4Network | IPv6Network | None = None
    creates_cluster: bool = False
    """Whether the first host founds the cluster."""
    restores_cluster: bool = False
    """Whether it founds the cluster from a backup."""
    is_founder_known: bool = False
    """Whether the context names the first host already. A cluster on that host is then ours, and not a foreign one."""
    has_ssh_context: bool = True
    """Whether the voters become addresses of the user's context."""


class HostPlan(FrozenModel):
    """The node that a host will be, and the steps that are missing."""

    ssh: str
    name: str
    address: str
    role: NodeRole
    labels: dict[str, str]
    target: Target
    steps: tuple[Step, ...]


class Unsuitable(SwarmletError):
    """A host cannot become the node that was asked for."""


def plan_hosts(hosts: Sequence[tuple[DeclaredHost, HostFacts]], situation: Situation) -> list[HostPlan]:
    """Return a plan for each host. Raises `ActionFailed` with a line for each unsuitable host."""
    members = {member.id: member for member in situation.members}
    owners = {("name", member.name): member.id for member in situation.members}
    owners |= {("address", str(member.address)): member.id for member in situation.members}
    voters = sum(member.role is NodeRole.VOTER for member in situation.members)
    voters += sum(host.role is NodeRole.VOTER and facts.node_id not in members for host, facts in hosts)
    plans, problems, seen = [], [], dict[str, str]()
    for index, (host, facts) in enumerate(hosts):
        member, is_founder = members.get(facts.node_id), situation.creates_cluster and index == 0
        role = NodeRole.VOTER if is_founder or voters < VOTERS_WANTED else NodeRole.NODE
        role = member.role if member else host.role or role
        voters += not (member or host.role) and role is NodeRole.VOTER
        try:
            for identity in filter(None, (facts.instance, facts.node_id)):
                if identity in seen:
                    raise Unsuitable(f"it is the same host as {seen[identity]}, or a copy of its disk: list it once")
                seen[identity] = host.ssh
            _check_membership(facts, member, is_ours=is_founder and situation.is_founder_known and not members)
            _check_role(host, member, is_founder)
            _check_labels(host)
            plan = HostPlan(
                ssh=host.ssh,
                name=_choose_name(host, facts),
                address=str(_choose_address(host, facts, member, situation)),
                role=role,
                labels=host.labels,
                target=_check_system(facts),
                steps=(),
            )
            _claim(plan, owners, member.id if member else host.ssh, situation.members)
            steps = tuple(_list_steps(plan, facts, member, situation, is_founder))
            if Step.JOIN in steps and not facts.reaches_cluster:
                raise Unsuitable("it cannot connect to the cluster: open port 8421, TCP and UDP, between the hosts")
            plans.append(plan.model_copy(update={"steps": steps}))
        except SwarmletError as error:
            problems.append(f"{host.ssh}: {error}")
    if problems:
        raise ActionFailed("UnsuitableHost", "\n".join(problems))
    return plans


def fit_release(plan: HostPlan, facts: HostFacts, release_id: str, targets: Sequence[Target]) -> HostPlan:
    """Return the plan without its installation if the host has that release. Raises `ActionFailed` if it cannot."""
    if Step.INSTALL not in plan.steps or facts.release_id == release_id:
        return plan.model_copy(update={"steps": tuple(step for step in plan.steps if step is not Step.INSTALL)})
    if plan.target not in targets:
        needed = f"Python {plan.target.python} on {plan.target.architecture}"
        message = f"{plan.ssh}: release {release_id} has no wheels for {needed}: pass one that has with --release"
        raise ActionFailed("UnsuitableHost", message)
    return plan


def _check_system(facts: HostFacts) -> Target:
    target = detect_target(facts.os_release, facts.machine)
    if not facts.has_systemd:
        raise Unsuitable("it does not run systemd, which must start the agent: use a host that does")
    if facts.python not in ("", target.python):
        raise Unsuitable(f"/usr/bin/python3 is {facts.python}: restore the distribution's Python {target.python}")
    return target


def _check_membership(facts: HostFacts, member: Member | None, *, is_ours: bool) -> None:
    if (facts.has_certificate or facts.has_run or facts.is_running) and member is None and not is_ours:
        raise Unsuitable(
            "it belongs to another cluster, or was removed from this one: 'swarmlet context create' connects to that "
            "cluster, and 'swarmlet uninstall --purge' on the host deletes its membership and its data"
        )


def _check_role(host: DeclaredHost, member: Member | None, is_founder: bool) -> None:
    if member and host.role not in (None, member.role):
        command = "promote" if host.role is NodeRole.VOTER else "demote"
        raise Unsuitable(f"it has the role {member.role}: change that with 'swarmlet node {command} {member.name}'")
    if is_founder and not member and host.role is NodeRole.NODE:
        raise Unsuitable("the first host of a cluster must have the role voter: list another host first")


def _check_labels(host: DeclaredHost) -> None:
    for key, value in host.labels.items():
        if problem := describe_invalid_label(key, value):
            raise Unsuitable(f"label {key!r}: {problem}")


def _choose_name(host: DeclaredHost, facts: HostFacts) -> str:
    if facts.node_name and host.name not in (None, facts.node_name):
        raise Unsuitable(f"it is set up as {facts.node_name}, and a node cannot be renamed: use that name")
    from_hostname = re.sub(r"[^a-z0-9_-]", "-", facts.hostname.partition(".")[0].lower()).strip("-_")
    name = facts.node_name or host.name or from_hostname
    if not re.fullmatch(NAME_PATTERN, name):
        raise Unsuitable(f"its hostname is not a valid node name: choose one, as in NAME={host.ssh}")
    return name


def _choose_address(host: DeclaredHost, facts: HostFacts, member: Member | None, situation: Situation) -> IpAddress:
    """Return the address for peer traffic: the configured one, the declared one, or else the routed one."""
    allowed = [address for address in facts.addresses if situation.network is None or address in situation.network]
    if current := (member and member.address) or facts.configured_address:
        is_in_network = situation.network is None or current in situation.network
        if not (current == host.address if host.address else is_in_network):
            raise Unsuitable(f"it is set up with the address {current}: change that in /etc/swarmlet/node.toml")
        return current
    known = ", ".join(map(str, facts.addresses)) or "none"
    if host.address:
        if host.address not in facts.addresses:
            raise Unsuitable(f"it does not have the address {host.address}: choose one of its own ({known})")
        return host.address
    if facts.routed_address in allowed:
        return facts.routed_address
    if not allowed and situation.network:
        raise Unsuitable(f"none of its addresses ({known}) is in {situation.network}: attach it to that network")
    preferred = [address for address in allowed if address.version == 4] or allowed
    if len(preferred) != 1:
        raise Unsuitable(f"the address for the other nodes is unclear ({known}): select it with --network")
    return preferred[0]


def _claim(plan: HostPlan, owners: dict[tuple[str, str], str], owner: str, members: Sequence[Member]) -> None:
    """Reserve a plan's name and address in `owners`."""
    if owners.setdefault(("name", plan.name), owner) != owner:
        remedy = f"choose another, as in NAME={plan.ssh}"
        if any(member.name == plan.name for member in members):
            remedy += ", or remove a node that is gone with 'swarmlet node rm'"
        raise Unsuitable(f"the name {plan.name} is taken: {remedy}")
    if owners.setdefault(("address", plan.address), owner) != owner:
        raise Unsuitable(f"another node has the address {plan.address}: select a shared subnet with --network")


def _list_steps(
    plan: HostPlan, facts: HostFacts, member: Member | None, situation: Situation, is_founder: bool
) -> Iterator[Step]:
    # A member keeps its release: changing that is an upgrade.
    if not (facts.is_running or (facts.has_certificate and facts.release_id)):
        yield Step.INSTALL
    if facts.needs_sudo_rule and plan.role is NodeRole.VOTER and situation.has_ssh_context:
        yield Step.ALLOW_API
    if not facts.is_running:
        if is_founder and member is None:
            if not facts.has_run:
                yield Step.RESTORE if situation.restores_cluster else Step.CREATE
        elif not (facts.has_certificate and facts.is_configured):
            yield Step.JOIN
        yield Step.START
    if member is None or member.ssh != plan.ssh or not plan.labels.items() <= member.labels.items():
        yield Step.RECORD
