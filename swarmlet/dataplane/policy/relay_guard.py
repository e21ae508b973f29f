"""A second network policy check for relayed connections, on the destination task's node. No I/O.

- The source node names the calling service, so a new task need not be known here yet.
- This node checks against its own table that the two services share a network and that `allow_from` admits the caller.
- If this node does not know one of the two services yet, the source node's decision stands.
"""

from collections.abc import Mapping
from typing import Any

from swarmlet.dataplane.protocol.callers import is_caller_allowed
from swarmlet.dataplane.protocol.directory import ServiceDirectory, ServiceEntry
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    LOCAL_TASKS_KEY,
    Route,
    RoutingTable,
    StateVersion,
    callers_for_ports,
    should_accept_version,
)
from swarmlet.dataplane.proxy.relay import RelayHeader
from swarmlet.model.ids import ServiceId, TaskId, stack_of


class RelayPolicyChecker:
    """The network policy check for incoming relays. It is standalone because worker processes handle relays too."""

    def __init__(self, table: RoutingTable) -> None:
        self._table = table
        self._version: StateVersion | None = None
        self._services: dict[str, ServiceEntry] = {}
        self._clients: Mapping[str, ServiceId] = {}
        self._routes_cache: tuple[object, dict[TaskId, Route]] = None, {}
        """The routes that the cache was built from, and the service IP route of each local task."""
        self._stacks_cache: tuple[object, dict[TaskId, str]] = None, {}
        """The routes that the cache was built from, and the stack of each task."""

    def update_services(
        self, version: StateVersion, is_up_to_date: bool, services: tuple[tuple[Any, ...], ...]
    ) -> None:
        """Replace the service directory, unless the update is older than the current one."""
        if should_accept_version(self._version, version, is_up_to_date):
            self._services = {fields[0]: ServiceEntry(*fields) for fields in services}
            self._version = version

    def update_local_tasks(self, clients: Mapping[str, ServiceId], is_complete: bool) -> None:
        """Merge or, with `is_complete`, replace the mapping of local task IPs to services."""
        self._clients = clients if is_complete else {**self._clients, **clients}

    def service_of_task_ip(self, address: str) -> str:
        """Return the service of the local task with this IP, or ""."""
        return self._clients.get(address, "")

    def is_allowed(self, request: RelayHeader, client: str) -> bool:
        """Return whether network policy allows a relay from the IP address `client`."""
        caller = self._services.get(request.caller)
        # If this node does not know one of the two services yet, the source node's decision stands.
        if (
            caller is None
            or (route := self._find_service_ip_route(request.task)) is None
            or route.service not in self._services
        ):
            return True
        callers = callers_for_ports(route.callers, request.target_port)
        if not ServiceDirectory.may_reach(caller, self._services[route.service]):
            return False
        return is_caller_allowed(callers, client, caller)

    def stack_of_task(self, task: TaskId) -> str:
        """Return the stack of a routed task on any node, or ""."""
        routes = self._table.routes
        cached_routes, by_task = self._stacks_cache
        if cached_routes is not routes:  # each table update creates a new object
            by_task = {}
            for published, route in routes.items():
                if published != LOCAL_TASKS_KEY:  # that route mixes the local tasks of all services
                    for endpoint in route.endpoints:
                        by_task[endpoint.task] = stack_of(route.service)
            self._stacks_cache = routes, by_task
        return by_task.get(task, "")

    def _find_service_ip_route(self, task: TaskId) -> Route | None:
        """Return the route of the service IP that leads to a local task, or None if there is none."""
        routes = self._table.routes
        cached_routes, by_task = self._routes_cache
        if cached_routes is not routes:  # each table update creates a new object
            by_task = {}
            for published, route in routes.items():
                # A service IP's key has the port `ANY_PORT`. So has the special route to all local tasks.
                is_service_ip = published.port == ANY_PORT and published != LOCAL_TASKS_KEY
                if is_service_ip:
                    by_task |= {endpoint.task: route for endpoint in route.endpoints if endpoint.local_address}
            self._routes_cache = routes, by_task
        return by_task.get(task)
