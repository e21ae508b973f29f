"""Who talks to whom by datagrams, and until when. Pure: time is handed in.

Nobody says where a conversation ends. One that was a question or two is over soon, so that a busy name server's clients
do not pile up; any other may be silent for as long as connection tracking in the kernel allows.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

from swarmlet._util.connection_budget import Account, Grant

QUESTION_DATAGRAMS_MAX = 4
"""To and fro. Resolvers ask for a name's A and AAAA records at once."""
QUESTION_IDLE_S = 10.0
TALK_IDLE_S = 120.0
"""https://docs.kernel.org/networking/nf_conntrack-sysctl.html: nf_conntrack_udp_timeout_stream"""

KeyT = TypeVar("KeyT", bound=Hashable)
FlowT = TypeVar("FlowT")


class Flows(Generic[KeyT, FlowT]):
    def __init__(self, idle_s: float = 0.0) -> None:
        self.idle_s = idle_s
        """Of all flows, where their service names a time."""
        self._flows: OrderedDict[KeyT, tuple[FlowT, int, float]] = OrderedDict()
        """With its datagrams so far, and the time when it is over should nothing more be said. The one that was silent
        for longest is first."""

    def __len__(self) -> int:
        return len(self._flows)

    def begin(self, key: KeyT, flow: FlowT, now: float) -> None:
        self._flows[key] = flow, 0, now + (self.idle_s or QUESTION_IDLE_S)

    def said(self, key: KeyT, now: float) -> FlowT | None:
        """A datagram more, whichever way. None: there is no such conversation."""
        if (found := self._flows.get(key)) is None:
            return None
        flow, datagrams, _ = found
        idle_s = self.idle_s or (QUESTION_IDLE_S if datagrams < QUESTION_DATAGRAMS_MAX else TALK_IDLE_S)
        self._flows[key] = flow, datagrams + 1, now + idle_s
        self._flows.move_to_end(key)
        return flow

    def end(self, key: KeyT) -> FlowT | None:
        found = self._flows.pop(key, None)
        return None if found is None else found[0]

    def end_silent(self, now: float) -> list[FlowT]:
        over = [key for key, (_, _, until) in self._flows.items() if until <= now]
        return [self._flows.pop(key)[0] for key in over]

    def room(self, account: Account, now: float, sharers: int, end: Callable[[FlowT], None]) -> Grant | None:
        """For one more: the one that was silent for longest makes room, and is told to `end`. None: there is none."""
        if not account.has_room(1, len(self), sharers) and (gone := self.end_longest_silent()) is not None:
            end(gone)
        return account.take(1, now, len(self), sharers)

    def end_longest_silent(self) -> FlowT | None:
        """To make room."""
        return self._flows.popitem(last=False)[1][0] if self._flows else None
