"""UDP flow tracking with idle expiry. No I/O: the caller supplies the time.

UDP has no close signal. Flows of only one or two queries expire quickly, so that a busy DNS server's clients do not
accumulate. Other flows may be idle as long as the kernel's connection tracking allows.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

from swarmlet._util.connection_budget import DescriptorQuota, DescriptorReservation

SHORT_FLOW_DATAGRAMS_MAX = 4
"""Datagrams in both directions of a short flow. Resolvers query A and AAAA records together."""
SHORT_FLOW_IDLE_S = 10.0
LONG_FLOW_IDLE_S = 120.0
"""https://docs.kernel.org/networking/nf_conntrack-sysctl.html: nf_conntrack_udp_timeout_stream"""

KeyT = TypeVar("KeyT", bound=Hashable)
FlowT = TypeVar("FlowT")


class UdpFlowTable(Generic[KeyT, FlowT]):
    """A table of UDP flows with idle expiry and LRU eviction."""

    def __init__(self, idle_s: float = 0.0) -> None:
        self.idle_s = idle_s
        """Idle timeout for all flows, if the service sets one."""
        self._flows: OrderedDict[KeyT, tuple[FlowT, int, float]] = OrderedDict()
        """(flow, datagram count, expiry time) by key, least recently used first."""

    def __len__(self) -> int:
        return len(self._flows)

    def add(self, key: KeyT, flow: FlowT, now: float) -> None:
        """Add a flow."""
        self._flows[key] = flow, 0, now + (self.idle_s or SHORT_FLOW_IDLE_S)

    def touch(self, key: KeyT, now: float) -> FlowT | None:
        """Record a datagram in either direction and return its flow, or None if there is none."""
        if (entry := self._flows.get(key)) is None:
            return None
        flow, datagrams, _ = entry
        idle_s = self.idle_s or (SHORT_FLOW_IDLE_S if datagrams < SHORT_FLOW_DATAGRAMS_MAX else LONG_FLOW_IDLE_S)
        self._flows[key] = flow, datagrams + 1, now + idle_s
        self._flows.move_to_end(key)
        return flow

    def end(self, key: KeyT) -> FlowT | None:
        """Remove and return a flow, if it exists."""
        entry = self._flows.pop(key, None)
        return None if entry is None else entry[0]

    def pop_expired(self, now: float) -> list[FlowT]:
        """Remove and return the expired flows."""
        expired = [key for key, (_, _, expires_at) in self._flows.items() if expires_at <= now]
        return [self._flows.pop(key)[0] for key in expired]

    def reserve_descriptor(
        self, descriptor_quota: DescriptorQuota, now: float, stack: str, close_flow: Callable[[FlowT], None]
    ) -> DescriptorReservation | None:
        """Reserve a descriptor for a new flow, or return None if none is available.

        If necessary, the least recently used flow is evicted and passed to `close_flow`.
        """
        if (
            not descriptor_quota.has_capacity(1, stack, len(self))
            and (evicted := self.pop_least_recently_used()) is not None
        ):
            close_flow(evicted)
        return descriptor_quota.reserve(1, now, stack, len(self))

    def pop_least_recently_used(self) -> FlowT | None:
        """Remove and return the least recently used flow, if any."""
        if not self._flows:
            return None
        _key, (flow, _datagrams, _expires_at) = self._flows.popitem(last=False)
        return flow
