"""Watches the DNS records of names whose orders have failed, so that a corrected record ends the backoff."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from math import inf

from swarmlet.features.ingress.certificates.core.retries import is_awaiting_dns_change, plan_address_change
from swarmlet.features.ingress.lookup import LOOKUPS_MAX
from swarmlet.model.certificates import ORDERS
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

LOOKUP_INTERVAL_S = 20.0

Resolver = Callable[[Sequence[str]], Awaitable[Mapping[str, Collection[str]]]]
"""Returns the addresses of each name, and omits a name whose lookup has failed."""


class AddressWatcher:
    """Periodic lookups of the names whose orders are backing off."""

    def __init__(self, resolve: Resolver, list_cluster_addresses: Callable[[], Collection[str]]) -> None:
        self._resolve = resolve
        self._list_cluster_addresses = list_cluster_addresses
        self._looked_up_at: dict[str, float] = {}

    async def plan_retries(self, state: ClusterState, now: float) -> list[Transaction]:
        """Look up the names that are due, and return the transactions for those whose addresses have changed."""
        orders = {}
        for stored in state.tables[ORDERS].objects.values():
            if is_awaiting_dns_change(stored.value, now):
                orders[stored.value.name] = stored
        self._looked_up_at = {name: self._looked_up_at.get(name, -inf) for name in orders}

        due_names = [name for name in orders if self._looked_up_at[name] + LOOKUP_INTERVAL_S <= now]
        names = sorted(due_names, key=self._looked_up_at.__getitem__)[:LOOKUPS_MAX]
        if not names:
            return []
        self._looked_up_at |= dict.fromkeys(names, now)
        addresses_by_name = await self._resolve(names)

        transactions = []
        for name, addresses in addresses_by_name.items():
            if transaction := plan_address_change(orders[name], addresses, self._list_cluster_addresses()):
                transactions.append(transaction)
        return transactions
