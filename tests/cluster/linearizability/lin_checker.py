"""A linearizability checker: could a single copy of the data, handling one operation at a time, produce a history?

The search is from Wing and Gong, "Testing and Verifying Concurrent Objects" (1993): pick an operation that no remaining
operation precedes, check its outcome against the model, continue from there, and backtrack at dead ends. Refinements:

- Lowe, "Testing for linearizability" (2017): a configuration (the set of placed operations and the resulting state) is
  searched only once.
- Horn and Kroening, "Faster linearizability checking via P-compositionality" (2015): keys are independent, so each
  key's history is checked separately. A linked list makes backtracking cheap.
- An operation with an unknown outcome may have taken effect at any time after its call, or never. If no client observed
  its value, it is omitted at first: a history that is linearizable without it is also linearizable with it.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from enum import Enum
from typing import TypeVar

from msgspec import Struct

CONFIGURATIONS_MAX = 500_000
"""Search limit per key. Exceeding it raises `Undecided`, which implies nothing about the history."""

State = TypeVar("State", bound=Hashable)


class Unknown(Enum):
    """The outcome of an operation whose client gave up on it."""

    UNKNOWN = "unknown"


UNKNOWN = Unknown.UNKNOWN


class Operation(Struct, frozen=True):
    """A client's request and its outcome. All clients use the same clock."""

    client: str
    key: str
    action: object
    outcome: object
    called_at: float
    returned_at: float
    """Meaningless if the outcome is unknown."""

    def __str__(self) -> str:
        end = "   ...  " if self.outcome is UNKNOWN else f"{self.returned_at:8.4f}"
        return f"{self.called_at:8.4f} to {end}  {self.client:<6} {self.key}: {self.action} -> {self.outcome}"


Step = Callable[[State, object, object], State | None]
"""Maps (state, action, outcome) to the next state, or None if the model cannot produce that outcome.

For `UNKNOWN` it returns the state after applying the action.
"""


class NotLinearizable(Struct, frozen=True):
    key: str
    longest: tuple[Operation, ...]
    """The longest order found; nothing can follow it."""
    left: tuple[Operation, ...]
    """The operations that could not be placed."""

    def __str__(self) -> str:
        lines = [f"no order of the operations on {self.key!r} explains their outcomes; the longest that was found:"]
        lines += [f"  {operation}" for operation in self.longest[-30:]]
        lines += ["after it, none of these can come next:", *(f"  {operation}" for operation in self.left[:12])]
        return "\n".join(lines)


class Undecided(Exception):
    """The search exceeded its configuration limit."""


class _Event:
    """An operation's call or return, in a doubly linked list."""

    __slots__ = ("after", "before", "bit", "operation", "returns")

    def __init__(self, operation: Operation | None, bit: int) -> None:
        self.operation = operation
        self.bit = bit
        self.returns: _Event | None = None
        self.before: _Event = self
        self.after: _Event | None = None

    def unlink(self) -> None:
        self.before.after = self.after
        if self.after is not None:
            self.after.before = self.before

    def relink(self) -> None:
        self.before.after = self
        if self.after is not None:
            self.after.before = self


def check(
    history: Iterable[Operation],
    initial: State,
    step: Step[State],
    left_no_trace: Callable[[Operation, Sequence[Operation]], bool] = lambda _operation, _others: False,
    configurations_max: int = CONFIGURATIONS_MAX,
) -> NotLinearizable | None:
    """Return a counterexample for the first key that is not linearizable, or None. May raise `Undecided`."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    for key, operations in by_key.items():
        traced = [
            operation
            for operation in operations
            if operation.outcome is not UNKNOWN or not left_no_trace(operation, operations)
        ]
        found = _search(key, traced, initial, step, configurations_max)
        if found is not None and len(traced) < len(operations):
            found = _search(key, operations, initial, step, configurations_max)
        if found is not None:
            return found
    return None


def _search(
    key: str, operations: Sequence[Operation], initial: State, step: Step[State], configurations_max: int
) -> NotLinearizable | None:
    head = _linked(operations)
    to_place = sum(operation.outcome is not UNKNOWN for operation in operations)
    state, done, longest = initial, 0, ()
    met: set[tuple[int, State]] = set()
    path: list[tuple[_Event, State]] = []
    event = head.after
    while to_place:
        assert event is not None, "the return of what is left to place ends every scan"
        if event.returns is None and event.bit == 0:
            # Reached the return of an operation that could not be placed before it, so backtrack.
            if len(path) > len(longest):
                longest = tuple(found.operation for found, _ in path if found.operation is not None)
            if not path:
                left = sorted(set(operations) - set(longest), key=lambda operation: operation.called_at)
                return NotLinearizable(key, longest, tuple(left))
            event, state = path.pop()
            done ^= event.bit
            to_place += _put_back(event)
            event = event.after
            continue
        operation = event.operation
        assert operation is not None
        following = step(state, operation.action, operation.outcome)
        configuration = (done | event.bit, following)
        if following is None or configuration in met:
            event = event.after
            continue
        met.add(configuration)
        if len(met) > configurations_max:
            raise Undecided(f"more than {configurations_max} configurations of {len(operations)} operations on {key!r}")
        path.append((event, state))
        state, done = following, done | event.bit
        to_place -= _take_out(event)
        event = head.after
    return None


def _linked(operations: Sequence[Operation]) -> _Event:
    """Link calls and returns in time order. Calls sort first at equal times, so such operations overlap."""
    timed: list[tuple[float, int, int, _Event]] = []
    for position, operation in enumerate(operations):
        call = _Event(operation, 1 << position)
        timed.append((operation.called_at, 0, position, call))
        if operation.outcome is not UNKNOWN:
            assert operation.called_at <= operation.returned_at, f"it returned before it was called: {operation}"
            call.returns = _Event(operation, 0)
            timed.append((operation.returned_at, 1, position, call.returns))
    head = last = _Event(None, 0)
    for _, _, _, event in sorted(timed, key=lambda item: item[:3]):
        last.after, event.before = event, last
        last = event
    return head


def _take_out(call: _Event) -> int:
    """Unlink a call and its return. Return the decrease in the number of operations left to place."""
    call.unlink()
    if call.returns is None:
        return 0
    call.returns.unlink()
    return 1


def _put_back(call: _Event) -> int:
    if call.returns is not None:
        call.returns.relink()
    call.relink()
    return 1 if call.returns is not None else 0
