"""Removing a machine: drain it, take its vote, uninstall swarmlet, and delete the node.

The node's record is deleted last, because it holds the SSH destination that an interrupted removal needs to resume.
Nothing is deleted until the host is confirmed to be that node, and all of its data also exists elsewhere.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.queries import LossQuery
from swarmlet.api.schema.nodes import NodeView
from swarmlet.cli.losses import Destruction, confirm_losses, destroy
from swarmlet.cli.options import CONTEXT, DRY_RUN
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
    VOTERS_SUBJECT,
    NodeRemovalQuery,
)
from swarmlet.features.nodes.schema.cluster import NodeChange, RoleChange
from swarmlet.model.losses import Loss, LossKind

CLEANUP_WAIT_S = 30.0


class DataOnNode(ActionFailed):
    """A node was not removed, because of these losses."""

    def __init__(self, message: str, losses: Sequence[Loss]) -> None:
        super().__init__("DataOnNode", message)
        self.losses = list(losses)


class Removal(NamedTuple):
    """A node as it was before its removal, with the messages for a dry run and for a real one."""

    node: NodeView
    losses: list[Loss]
    plan: str
    outcome: str

    def describe_result(self) -> list[str]:
        """Return the lines that report the finished removal."""
        return [f"{self.node.name}: {self.outcome}", *_describe_voters(self.losses)]


def remove_machine(name: str, logins: Logins, yes: bool) -> Removal:
    """Remove a node without losing data. A dry run makes the same checks, and changes nothing."""
    client = ApiClient.from_environment(CONTEXT.get())
    # `client.latest` reads state that includes every committed change, rather than a node's possibly stale copy.
    node = client.latest.call(GET_NODE, name)
    if node.ssh:
        losses = _uninstall_machine(client, node, logins, yes)
        return Removal(node, losses, _describe_plan(node, "uninstall swarmlet"), "removed, and swarmlet is uninstalled")
    for pool in fetch_node_pools(client.latest):
        if any(machine.node == node.id for machine in pool.machines):
            losses = _drain_and_remove(client, node, f"Drain {node.name} and delete its server?", yes)
            plan = _describe_plan(node, "delete its server")
            return Removal(node, losses, plan, "removed, and its pool deletes its server")
    outcome = "removed; run 'swarmlet uninstall' on its host if that still exists"
    if node.status in ("down", "left"):
        losses = _remove_stopped_node(client, node, yes)
        return Removal(node, losses, f"remove {node.name}, and leave its host as it is", outcome)
    losses = _drain_and_remove(client, node, f"Drain {node.name} and permanently remove it from the cluster?", yes)
    return Removal(node, losses, _describe_plan(node, "leave its host as it is"), outcome)


def _describe_voters(losses: Sequence[Loss]) -> list[str]:
    return [loss.text for loss in losses if loss.subject == VOTERS_SUBJECT]


def _describe_plan(node: NodeView, host_action: str) -> str:
    volume_moves = "".join(f", move volume {name}" for name in node.data)
    return f"drain {node.name}{volume_moves}, {host_action} and remove the node"


def evict_node(client: ApiClient, name: str, logins: Logins, yes: bool) -> None:
    """Remove a node and revoke its certificate at once, and give up its data. Then uninstall it, if it was drained."""
    node = client.call(GET_NODE, name)
    # A host that is evicted without a drain may be compromised, so nobody logs in to it.
    is_drained = node.liveness == "alive" and node.drain is not None and not (node.drain.left or node.data)
    uninstalls = is_drained and node.ssh != ""
    question = f"Remove {name} at once{', and uninstall swarmlet from it' if uninstalls else ''}?"
    reply = destroy(client, Destruction(REMOVE_NODE, name), question, yes=yes, force=True)
    lines = [f"{name}: removed; its certificate and its join token are revoked", *reply.warnings]
    lines += _describe_voters(reply.lost)
    if uninstalls:
        _forget_address(node.ssh)
        try:
            _uninstall_removed_node(node, logins)
        except ActionFailed as error:
            cause = f"{name} is removed, but swarmlet is still installed there ({error})."
            raise ActionFailed(error.kind, f"{cause} Run 'swarmlet uninstall' on the host.") from error
        lines.append(f"{name}: uninstalled")
    print_result(reply, lines)


def _uninstall_removed_node(node: NodeView, logins: Logins) -> None:
    (host,) = logins.open([node.ssh])
    if steps.inspect_host(host).node_id != node.id:
        raise HostFailed(node.ssh, f"it is not {node.name}")
    with heartbeat(f"{node.name}: uninstalling"):
        steps.uninstall(host)


def _confirm_drained_removal(client: ApiClient, node: NodeView, question: str, yes: bool) -> list[Loss]:
    """Make the checks of a drain and of the removal after it, show the losses, and ask for confirmation."""
    query = NodeRemovalQuery(after_drain=True)
    losses = client.plan(REMOVE_NODE, node.id, query=query, consent=LossQuery(force=True)).lost
    drain_losses = client.plan(DRAIN_NODE, node.id, consent=LossQuery(force=True)).lost
    remedy = _advise_removal(node, losses, drain_losses)
    losses += drain_losses
    _refuse_only_copies(node, losses, remedy)
    if node.node_role == "voter":
        client.plan(SET_NODE_ROLE, node.id, body=RoleChange(role="node"))
    confirm_losses(losses, question, yes=yes, force=False)
    return losses


def _advise_removal(node: NodeView, losses: Sequence[Loss], drain_losses: Sequence[Loss]) -> str:
    """Return how to remove a node that has only copies, with the least loss."""
    forced_removal = f"swarmlet machine rm --force {node.name}"
    # The node's record says `down` only some time after it has stopped answering.
    if node.status in ("down", "left") or node.liveness != "alive":
        return f"Bring it back, or restore its volumes as 'swarmlet status' says and then run '{forced_removal}'."
    if node.drain and not (node.drain.left or node.drain.moving_volumes or node.drain.moving_blobs):
        return f"To give that up, run '{forced_removal}'."
    # `--force` alone would skip the drain, and so lose the volumes too.
    drain = f"swarmlet machine drain {_format_force(drain_losses)}{node.name}"
    return f"To give that up, run '{drain}', then 'swarmlet machine rm {_format_force(losses)}{node.name}'."


def _format_force(losses: Sequence[Loss]) -> str:
    return "--force " if any(loss.is_only_copy for loss in losses) else ""


def _refuse_only_copies(node: NodeView, losses: Sequence[Loss], remedy: str) -> None:
    if any(loss.is_only_copy for loss in losses):
        raise DataOnNode(f"{node.name} was not removed, because it has the only copy of some data. {remedy}", losses)


def _uninstall_machine(client: ApiClient, node: NodeView, logins: Logins, yes: bool) -> list[Loss]:
    """Drain a node that has an SSH destination, uninstall swarmlet there, and remove the node."""
    destination = node.ssh
    client = _connect_to_another_voter(client, node)
    question = f"Drain {node.name}, uninstall swarmlet from {destination} and remove the node?"
    losses = _confirm_drained_removal(client, node, question, yes)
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
        return losses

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
    return losses


def _remove_stopped_node(client: ApiClient, node: NodeView, yes: bool) -> list[Loss]:
    """Remove a node whose agent does not run, so that no drain can move its data."""
    losses = client.plan(FORGET_NODE, node.id, consent=LossQuery(force=True)).lost
    _refuse_only_copies(node, losses, _advise_removal(node, losses, ()))
    confirm_losses(losses, f"Permanently remove the node {node.name} from the cluster?", yes=yes, force=False)
    if not DRY_RUN.get():
        for warning in client.call(FORGET_NODE, node.id).warnings:
            ProgressPrinter().update(warning)
    return losses


def _drain_and_remove(client: ApiClient, node: NodeView, question: str, yes: bool) -> list[Loss]:
    """Drain and remove a node, and leave its host to its owner or its pool."""
    client = _connect_to_another_voter(client, node)
    losses = _confirm_drained_removal(client, node, question, yes)
    if not DRY_RUN.get():
        progress = ProgressPrinter()
        progress.update(f"{node.name}: draining")
        _drain(client, node, progress)
        _demote(client, node, progress)
        client.call(REMOVE_NODE, node.id)
    return losses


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
    """Move all tasks and data off a node. If some data cannot move, end the drain and raise `DataOnNode`."""
    client.call(DRAIN_NODE, node.id)

    # Some volumes are known at once to be unable to move. Other obstacles show only during or after the drain.
    drain = client.latest.call(GET_NODE, node.id).drain
    losses = []
    if drain:
        for name, reason in drain.staying_volumes.items():
            losses.append(_describe_staying_data(LossKind.VOLUME, name, f"Volume {name} cannot move ({reason})."))
    if not losses:
        try:
            wait_until_drained(client, node.name, timeout_s=None, deadline_s=None, progress=progress)
        except ActionFailed as error:
            if error.kind != "DataOnNode":
                raise
            text = f"Some tasks on {node.name} have data that cannot move."
            losses = [_describe_staying_data(LossKind.FILES, f"the tasks on {node.name}", text)]
        losses = losses or _list_only_copies(client, node)

    if losses:
        # `node` is the state from before this command. Restore it, unless the node was already draining: uncordon the
        # node to end the drain, and cordon it again if it was cordoned.
        if node.drain is None:
            client.call(CHANGE_NODE, node.id, body=NodeChange(cordoned=False))
            if node.cordoned:
                client.call(CHANGE_NODE, node.id, body=NodeChange(cordoned=True))
        remedy = "Let its services run on another node, or give it up with 'swarmlet volume rm' or 'swarmlet image rm'."
        _refuse_only_copies(node, losses, remedy)


def _describe_staying_data(kind: LossKind, subject: str, text: str) -> Loss:
    return Loss(kind=kind, subject=subject, text=text, is_only_copy=True)


def _list_only_copies(client: ApiClient, node: NodeView) -> list[Loss]:
    """Return the only copies that removing the drained node would lose."""
    drained = client.latest.call(GET_NODE, node.id)
    losses = []
    for name in drained.data:
        losses.append(_describe_staying_data(LossKind.VOLUME, name, f"Volume {name} is still on {node.name}."))
    if drained.last_blob_copies:
        text = f"Only {node.name} has some of the pushed images."
        losses.append(_describe_staying_data(LossKind.IMAGE, f"images on {node.name}", text))
    if losses:
        return losses
    plan = partial(
        client.plan, REMOVE_NODE, node.id, query=NodeRemovalQuery(after_drain=True), consent=LossQuery(force=True)
    )
    # The node reports the old copy of a moved volume until it has deleted it.
    for view in poll_until_timeout(plan, CLEANUP_WAIT_S, ProgressPrinter()):
        losses = [loss for loss in view.lost if loss.is_only_copy]
        if not losses:
            break
    return losses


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
