"""Checks again, on the node of the task that is called, who may talk to whom (decision 162). Pure.

Rules:
- The caller's node names the caller's service. So a task that has just started needs no introduction here.
- This node judges by its own table: the two services share a network, and `allow_from` lets the caller in.
- Where this node has not heard of one of the two services yet, the verdict of the caller's node stands.
"""

from collections.abc import Mapping
from typing import Any

from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.network.protocol.callers import may_call
from swarmlet.network.protocol.directory import Directory, NamedService
from swarmlet.network.protocol.table import ANY_PORT, HERE, ReceivedTable, Route, Stamp, callers_at, is_not_older
from swarmlet.network.proxy.relay import RelayHeader


class RelayGuard:
    """Apart from `names.host`, since helping processes carry relays too."""

    def __init__(self, table: ReceivedTable) -> None:
        self._table = table
        self._stamp: Stamp | None = None
        self._services: dict[str, NamedService] = {}
        self._clients: Mapping[str, ServiceId] = {}
        self._routes: tuple[object, dict[TaskId, Route]] = None, {}
        """Of which table, and by the tasks of this node the routes of their services' names."""

    def learn_services(self, stamp: Stamp, is_certain: bool, services: tuple[tuple[Any, ...], ...]) -> None:
        if is_not_older(self._stamp, stamp, is_certain):
            self._stamp, self._services = stamp, {each[0]: NamedService(*each) for each in services}

    def learn_clients(self, clients: Mapping[str, ServiceId], is_whole: bool) -> None:
        self._clients = clients if is_whole else {**self._clients, **clients}

    def caller_at(self, address: str) -> str:
        """The service whose task on this node has it; else empty."""
        return self._clients.get(address, "")

    def admits(self, asked: RelayHeader, client: str) -> bool:
        """`client`: the caller's address."""
        caller = self._services.get(asked.caller)
        if caller is None or (route := self._route_of(asked.task)) is None or route.service not in self._services:
            return True
        callers = callers_at(route.callers, asked.target_port)
        return Directory.may_reach(caller, self._services[route.service]) and may_call(callers, client, caller)

    def _route_of(self, task: TaskId) -> Route | None:
        routes = self._table.routes
        if self._routes[0] is not routes:
            named = (route for at, route in routes.items() if at.port == ANY_PORT and at != HERE)
            found = {each.task: route for route in named for each in route.endpoints if each.local_address}
            self._routes = routes, found
        return self._routes[1].get(task)
