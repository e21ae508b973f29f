"""Limits that several owners share, so that no owner can exhaust them. Pure.

An owner may grow only while it holds less than a multiple of what is still free. That needs neither a configured quota
nor the number of owners, which a hostile owner could inflate. See Choudhury and Hahne, "Dynamic queue length thresholds
for shared-memory packet switches" (1998).
"""

STACK_FACTOR = 7
"""A stack may grow until it holds this multiple of the units that are still free.

With 7 held for each one free, it has 7/8 of the units that the other stacks do not use.
"""


def is_within_share(held: float, free: float, factor: int = STACK_FACTOR) -> bool:
    """Return whether an owner that holds `held` may take more of a resource of which `free` is left."""
    return held < factor * free


class SharedLimit:
    """A countable resource that stacks share. Use that belongs to no stack ("") has only the total as its limit."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._used_by_stack: dict[str, int] = {}

    def has_room(self, stack: str, count: int = 1) -> bool:
        """Return whether a stack may take `count` more units."""
        free = self.limit - self.used
        belongs_to_no_stack = stack == ""
        return count <= free and (belongs_to_no_stack or is_within_share(self._used_by_stack.get(stack, 0), free))

    def limit_for(self, stack: str) -> int:
        """Return the part of the limit that other owners do not hold."""
        return self.limit - self.used + self._used_by_stack.get(stack, 0)

    def take(self, stack: str, count: int = 1) -> None:
        """Charge units to a stack, without checking the limit."""
        self.used += count
        self._used_by_stack[stack] = self._used_by_stack.get(stack, 0) + count

    def give_back(self, stack: str, count: int = 1) -> None:
        """Free units that were charged to a stack."""
        self.used -= count
        self._used_by_stack[stack] -= count
        if not self._used_by_stack[stack]:
            del self._used_by_stack[stack]
