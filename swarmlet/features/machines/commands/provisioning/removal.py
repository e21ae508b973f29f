"""Removing a machine: drain it, take its vote, uninstall swarmlet, and delete the node.

The node's record is deleted last, because it holds the SSH destination that an interrupted removal needs to resume.
Nothing is deleted until the host is confirmed to be that node, and all of its data also exists elsewhere.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.schema.nodes import NodeView
from swarmlet.cli.options import CONTEXT, DRY_RUN, confirm
from swarmlet.cli.output import ProgressPrinter, heartbeat, print_result
from swarmlet.cli.waiting import STALL_TIMEOUT_S, poll_until_timeout
from swarmlet.client import ApiClient, NoAgentError
from swarmlet.client.contexts import edit_contexts, read_contexts, select_context
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.client import fetch_node_pools
from swarmlet.features.machines.commands.provisioning.logins import Logins, format_api_address
from swarmlet.features.machines.ssh import steps
from swarmlet.features.machines.ssh.connection import HostFailed
from swarmlet.features.nodes.commands.draining import measure_voters, wait_until_drained
from swarmlet.features.nodes.endpoints import (
    CHANGE_NODE,
    DRAIN_NODE,
    FORGET_NODE,
    GET_NODE,
    GET_STATUS,
    GET_VOTERS,
    REMOVE_NODE,
    SET_NODE_ROLE,
)
from swarmlet.features.nodes.schema.cluster import NodeChange, RoleChange
from swarmlet.features.volumes.endpoints import LIST_VOLUMES


class Removal(NamedTuple):
    """A node as it was before its removal, with the messages for a dry run and for a real one."""

    node: NodeView
    plan: str
    outcome: str


def remove_machine(name: str, logins: Logins, yes: bool) -> Removal:
    """Remove a node without losing data. A dry run only checks the host."""
    client = ApiClient.from_environment(CONTEXT.get())
    # `client.latest` reads state that includes every committed change, rather than a node's possibly stale copy.
    node = client.latest.call(GET_NODE, name)
    if node.ssh:
        _uninstall_machine(client, node, logins, yes)
        return Removal(node, _describe_plan(node, "uninstall swarmlet"), "removed, and swarmlet is uninstalled")
    for pool in fetch_node_pools(client.latest):
        if any(machine.node == node.id for machine in pool.machines):
            _remove_pool_machine(client, node, yes)
            return Removal(node, _describe_plan(node, "delete its server"), "removed, and its pool deletes its server")
    outcome = "removed; run 'swarmlet uninstall' on its host if that still exists"
    if node.status in ("down", "left"):
        _remove_stopped_node(client, node, yes)
        return Removal(node, f"remove {node.name}, and leave its host as it is", outcome)
    _remove_running_node(client, node, yes)
    return Removal(node, _describe_plan(node, "leave its host as it is"), outcome)


def _describe_plan(node: NodeView, host_action: str) -> str:
    volume_moves = "".join(f", move volume {name} (or stop if no other node can take it)" for name in node.data)
    return f"drain {node.name}{volume_moves}, {host_action} and remove the node"


def evict_node(client: ApiClient, name: str, yes: bool) -> None:
    """Remove a node and revoke its certificate at once, after stating what the cluster loses with it."""
    loss_warnings = _describe_losses(client.call(GET_NODE, name))
    confirm(" ".join([*loss_warnings, f"Permanently remove the node {name} from the cluster?"]), yes)
    reply = client.call(REMOVE_NODE, name)
    summary = f"{name}: removed; its certificate and its join token are revoked"
    print_result(reply, [summary, *loss_warnings, *reply.warnings])


def _describe_losses(view: NodeView) -> list[str]:
    """Return warnings about the volumes, backups and images that the cluster would lose with the node."""
    volume_warning = (
        f"{view.name} holds the data of {', '.join(view.data)}. Services that mount it wait until you run "
        "'swarmlet restore --volume', 'volume promote' or 'volume rm'."
    )
    image_warning = f"{view.name} holds the only copy of some pushed images, which must then be pushed again."
    retained_warning = f"{view.name} holds {', '.join(view.retained_data)}, which the cluster loses with it."
    warnings = []
    if view.data:
        warnings.append(volume_warning)
    if view.last_blob_copies:
        warnings.append(image_warning)
    if view.retained_data:
        warnings.append(retained_warning)
    return warnings


def _uninstall_machine(client: ApiClient, node: NodeView, logins: Logins, yes: bool) -> None:
    """Drain a node that has an SSH destination, uninstall swarmlet there, and remove the node."""
    destination = node.ssh
    data_warning = ""
    if node.retained_data:
        data_warning = f"The cluster loses {', '.join(node.retained_data)}, which stay on the host. "
    confirm(f"{data_warning}Drain {node.name}, uninstall swarmlet from {destination} and remove the node?", yes)

    client = _connect_to_another_voter(client, node)
    try:
        (host,) = logins.open([destination])
    except ActionFailed as error:
        remedy = f"if the host is gone for good, use 'swarmlet machine rm --force {node.name}'"
        raise ActionFailed(error.kind, f"{error}; {remedy}") from error
    host_node_id = steps.inspect_host(host).node_id
    # Never uninstall from the wrong host. A host without a node ID is accepted only if the node is down, which is the
    # state after an interrupted removal.
    is_already_uninstalled = not host_node_id and node.liveness != "alive"
    if host_node_id != node.id and not is_already_uninstalled:
        raise HostFailed(destination, f"it is not {node.name}: correct that with 'swarmlet machine add USER@HOST'")
    if DRY_RUN.get():
        return

    progress = ProgressPrinter()
    progress.update(f"{node.name}: draining")
    _drain(client, node, progress)
    progress.update(f"{node.name}: leaving the cluster")
    _demote(client, node, progress)
    _forget_address(destination)
    progress.update(f"{node.name}: uninstalling")
    with heartbeat(progress.status):
        steps.uninstall(host)
    client.call(REMOVE_NODE, node.id)


def _remove_pool_machine(client: ApiClient, node: NodeView, yes: bool) -> None:
    """Drain and remove a node, after which its pool deletes its server."""
    if node.retained_data:
        loss = f"deleting the server of {node.name} would destroy {', '.join(node.retained_data)}"
        raise ActionFailed(
            "DataOnNode", f"{loss}: to give them up, drain the node and run 'swarmlet machine rm --force'"
        )
    confirm(f"Drain {node.name} and delete its server?", yes)
    if not DRY_RUN.get():
        _drain_and_remove(client, node)


def _remove_running_node(client: ApiClient, node: NodeView, yes: bool) -> None:
    """Drain and remove a node whose host swarmlet cannot log in to."""
    if node.retained_data:  # a drain never moves backups
        loss = f"{node.name} holds {', '.join(node.retained_data)}, which the cluster would lose"
        raise ActionFailed("DataOnNode", f"{loss}: drain the node, then run 'swarmlet machine rm --force {node.name}'")
    confirm(f"Drain {node.name} and permanently remove it from the cluster?", yes)
    if not DRY_RUN.get():
        _drain_and_remove(client, node)


def _remove_stopped_node(client: ApiClient, node: NodeView, yes: bool) -> None:
    """Remove a node whose agent does not run, so that no drain can move its data."""
    losses = _describe_losses(node)
    for volume in _list_last_replicas(client, node):
        losses.append(f"{node.name} holds a replica of volume {volume}, whose primary is unavailable.")
    if losses:
        remedy = f"Start the node, or give that up with 'swarmlet machine rm --force {node.name}'."
        raise ActionFailed("DataOnNode", " ".join([f"{node.name} was not removed.", *losses, remedy]))
    confirm(f"Permanently remove the node {node.name} from the cluster?", yes)
    if not DRY_RUN.get():
        for warning in client.call(FORGET_NODE, node.id).warnings:
            ProgressPrinter().update(warning)


def _drain_and_remove(client: ApiClient, node: NodeView) -> None:
    client = _connect_to_another_voter(client, node)
    progress = ProgressPrinter()
    progress.update(f"{node.name}: draining")
    _drain(client, node, progress)
    _demote(client, node, progress)
    client.call(REMOVE_NODE, node.id)


def _connect_to_another_voter(client: ApiClient, node: NodeView) -> ApiClient:
    """Return a client that talks to a different node, and so keeps working when this node is gone."""
    other_nodes = [other for other in client.latest.call(LIST_NODES) if other.id != node.id]
    if not any(other.node_role == "voter" and other.liveness == "alive" for other in other_nodes):
        remedy = (
            "promote another with 'swarmlet machine promote', or end the cluster with 'swarmlet uninstall' on the host"
        )
        raise ActionFailed("LastVoter", f"{node.name} is the last live voter: {remedy}")

    for address in client.addresses:
        with suppress(NoAgentError):
            if client.at(address.text).call(GET_STATUS).node_id != node.id:
                return client.at(address.text)
    remedy = "run this on another node, or add a voter to the context with 'swarmlet machine add USER@HOST'"
    raise ActionFailed("OnlyAddress", f"you reach the cluster only through {node.name}: {remedy}")


def _drain(client: ApiClient, node: NodeView, progress: ProgressPrinter) -> None:
    """Move all tasks and data off a node. If some data cannot move, end the drain and raise `ActionFailed`."""
    client.call(DRAIN_NODE, node.id)

    # Some volumes are known at once to be unable to move. Other obstacles show only during or after the drain.
    drain = client.latest.call(GET_NODE, node.id).drain
    losses = []
    if drain:
        for name, reason in drain.staying_volumes.items():
            losses.append(f"volume {name} cannot move ({reason})")
    if not losses:
        try:
            wait_until_drained(client, node.name, timeout_s=None, deadline_s=None, progress=progress)
        except ActionFailed as error:
            if error.kind != "DataOnNode":
                raise
            losses = ["some of its tasks have data that cannot move"]
        losses += _list_losses(client, node)

    if losses:
        # `node` is the state from before this command. Restore it, unless the node was already draining: uncordon the
        # node to end the drain, and cordon it again if it was cordoned.
        if node.drain is None:
            client.call(CHANGE_NODE, node.id, body=NodeChange(cordoned=False))
            if node.cordoned:
                client.call(CHANGE_NODE, node.id, body=NodeChange(cordoned=True))
        remedy = "let its services run on another node, or give it up with 'swarmlet volume rm' or 'swarmlet image rm'"
        raise ActionFailed("DataOnNode", f"{node.name} stays, or data would be lost: {'; '.join(losses)}: {remedy}")


def _list_losses(client: ApiClient, node: NodeView) -> Iterator[str]:
    """Yield a message for each piece of data that removing the drained node would lose."""
    drained = client.latest.call(GET_NODE, node.id)
    for name in drained.data:
        yield f"it holds volume {name}"
    if drained.last_blob_copies:
        yield "it holds the only copy of a pushed image"
    for name in _list_last_replicas(client, node):
        yield f"it holds a replica of volume {name}, whose primary is unavailable"


def _list_last_replicas(client: ApiClient, node: NodeView) -> Iterator[str]:
    """Yield the names of the unavailable volumes that have a replica on a node, which may be their last copy."""
    for volume in client.latest.call(LIST_VOLUMES):
        has_replica = any((copy.node, copy.role) == (node.name, "replica") for copy in volume.copies)
        if has_replica and volume.state == "unavailable":
            yield volume.name


def _demote(client: ApiClient, node: NodeView, progress: ProgressPrinter) -> None:
    """Make a voter a worker, and wait until Raft no longer depends on it.

    This happens while the node still runs, because the change itself may need the node's vote.
    """
    if node.node_role == "voter":
        for warning in client.call(SET_NODE_ROLE, node.id, body=RoleChange(role="node")).warnings:
            progress.update(warning)

    for voters in poll_until_timeout(partial(client.call, GET_VOTERS), None, progress, STALL_TIMEOUT_S):
        measure_voters(voters, progress)
        still_votes = any(member.id == node.id and member.votes for member in voters.items)
        another_node_leads = voters.leader not in (None, node.name)
        if another_node_leads and not voters.changing and not still_votes:
            return
    raise ActionFailed("StillVoting", f"{node.name} still votes: see 'swarmlet cluster voters', and try again")


def _forget_address(destination: str) -> None:
    """Remove a host from the user's CLI context, unless it is the context's only address."""
    address = format_api_address(destination)
    name = select_context(CONTEXT.get())
    if name is not None and name in read_contexts().contexts:
        with edit_contexts() as saved:
            context = saved.get_context(name)
            other_addresses = tuple(other for other in context.addresses if other != address)
            if other_addresses:
                context.addresses = other_addresses
