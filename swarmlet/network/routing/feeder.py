"""Sends tables to the data plane process, remembering what was sent so that only changes follow."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from swarmlet.cluster.transport.relays.sizing import OFFERS_PER_PROCESS
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.messages import (
    ControlKind,
    RelayPeer,
    write_message,
)
from swarmlet.dataplane.protocol.table import (
    PublishedAddress,
    RoutesByPort,
    RoutingUpdate,
    StateVersion,
    trim_default_fields,
)
from swarmlet.model.change_tracking import diff_keys
from swarmlet.model.ids import NO_ADDRESS, NodeId
from swarmlet.model.observed import Liveness, ObservedNode
from swarmlet.network.routing.routes import RouteTable


class RoutingTableSender:
    """The sender of tables over one connection to the data plane.

    A new connection gets a new sender, and therefore complete tables.
    """

    def __init__(self, writer: asyncio.StreamWriter, node: NodeId) -> None:
        self._writer = writer
        self._node = node
        self._last_content_by_kind: dict[ControlKind, tuple[object, ...]] = {}
        self._sent_routes: RoutesByPort | None = None
        self._nodes: Mapping[NodeId, ObservedNode] = {}
        self._services: tuple[ServiceEntry, ...] = ()
        self._packed_services: tuple[tuple[Any, ...], ...] = ()

    @property
    def has_sent_routes(self) -> bool:
        """Whether a routing table has been sent on this connection."""
        return self._sent_routes is not None

    def forget_routes(self) -> None:
        """Make the next `send_routes` send the whole table."""
        self._sent_routes = None

    def send(self, kind: ControlKind, *fields: object) -> None:
        """Send a control message."""
        write_message(self._writer, kind, *fields)

    def send_if_changed(self, kind: ControlKind, *fields: object) -> None:
        """Send a control message unless it equals the previous one of its kind."""
        if self._record_if_changed(kind, *fields):
            self.send(kind, *fields)

    def send_routes(
        self, routes: RoutesByPort, state_version: StateVersion, *, is_caught_up: bool, in_full: bool
    ) -> None:
        """Send the changed routes, or the whole table the first time or with `in_full`.

        The data plane rejects a `state_version` older than its own, unless the agent `is_caught_up` with the cluster.
        """
        previous_routes, self._sent_routes = self._sent_routes, routes
        changes: Mapping[PublishedAddress, Any]
        if previous_routes is None or in_full:
            changes = routes
        else:
            # A removed route is sent as None.
            changes = {port: routes.get(port) for port in diff_keys(previous_routes, routes)}
        update = RoutingUpdate(state_version, is_caught_up, is_full=previous_routes is None or in_full, routes=changes)
        self.send(ControlKind.ROUTING_UPDATE, update.pack())

    def send_ingress_rules(self, rules: tuple[Rule, ...], state_version: StateVersion, *, is_caught_up: bool) -> None:
        """Send the ingress rules if they have changed."""
        if self._record_if_changed(ControlKind.INGRESS, is_caught_up, rules):
            self.send(ControlKind.INGRESS, state_version, is_caught_up, tuple(map(trim_default_fields, rules)))

    def send_services(self, table: RouteTable, state_version: StateVersion, *, is_caught_up: bool) -> None:
        """Send the service discovery records if they have changed."""
        # Packing is skipped while the table still has the same tuple of records.
        if table.service_records is not self._services:
            self._packed_services = tuple(map(trim_default_fields, table.service_records))
            self._services = table.service_records
        if self._record_if_changed(ControlKind.SERVICES, is_caught_up, self._packed_services):
            self.send(ControlKind.SERVICES, state_version, is_caught_up, self._packed_services)

    def send_node_names(self, nodes: Iterable[ObservedNode]) -> None:
        """Send the mapping of node names to addresses if it has changed."""
        # A reinstalled host may reuse its predecessor's name. The live node sorts last and wins.
        ordered = sorted(nodes, key=lambda node: node.liveness is Liveness.ALIVE)
        self.send_if_changed(ControlKind.NODES, {node.name: node.address.host for node in ordered})

    def send_peers(self, nodes: Mapping[NodeId, ObservedNode]) -> None:
        """Send the other nodes' addresses if any has changed, and report each node that has just been declared dead."""
        previous_nodes, self._nodes = self._nodes, nodes
        changes = [(previous_nodes.get(id_), nodes.get(id_)) for id_ in diff_keys(previous_nodes, nodes)]
        has_peer_changes = False
        for old, new in changes:
            was_dead = old is not None and old.liveness is Liveness.DEAD
            if new and new.liveness is Liveness.DEAD and not was_dead:
                self.send(ControlKind.NODE_UNREACHABLE, new.id)
            # A node was added or removed, or the way to reach it has changed.
            if not old or not new or (old.route, old.connectivity) != (new.route, new.connectivity):
                has_peer_changes = True

        if has_peer_changes:
            is_outbound_only = self._node in nodes and nodes[self._node].connectivity.is_outbound_only
            peers = [_describe_peer(node, is_outbound_only) for id_, node in nodes.items() if id_ != self._node]
            self.send_if_changed(ControlKind.PEERS, peers)

    def _record_if_changed(self, kind: ControlKind, *content: object) -> bool:
        """Record the content as sent, and return whether it differs from the previous content."""
        is_changed = self._last_content_by_kind.get(kind) != content
        self._last_content_by_kind[kind] = content
        return is_changed


def _describe_peer(node: ObservedNode, is_outbound_only: bool) -> RelayPeer:
    """Return how this node's data plane reaches that of `node`, which listens one port above its agent.

    `is_outbound_only` means that this node accepts no connections, for example behind NAT. It then opens idle
    connections ("offers") to each reachable peer in advance, which the peer uses to reach this node.
    """
    if node.route == NO_ADDRESS:
        return RelayPeer(node.id, *NO_ADDRESS)
    needs_offers = is_outbound_only and not node.connectivity.is_outbound_only
    offers = OFFERS_PER_PROCESS * node.connectivity.relay_processes if needs_offers else 0
    return RelayPeer(node.id, node.route.host, node.route.port + 1, offers)
