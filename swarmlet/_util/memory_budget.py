"""A limit on the memory that client connections use in a process, enforced by shedding (aborting) connections.

- Each connection has an account, and charges it with an upper bound whenever it may have grown. Nothing is refunded.
  Instead, the charged connections are measured after every `MEASURE_INTERVAL_BYTES`. A charge therefore costs one
  addition, and a forgotten refund cannot leak.
- The limit is the sum of the connections' allowances, between `BASE_BYTES` and a maximum that suits the host. Many
  modest clients fit, and a few greedy ones get no more on a large host than on a small one.
- From half of the limit on, connections read in small pieces, so that a slow client holds less than its allowance.
- At the limit, the connections that hold most and have stalled longest are shed. Refusing new ones instead would let
  the first clients lock out all others. Addresses play no role: an attacker may have many, or share a victim's.
"""

from typing import Protocol

BASE_BYTES = 40 << 20
"""The lowest limit.

The process can grow by twice the limit, because Python's allocator and malloc each keep their freed memory.
"""
ALLOWANCE_BYTES = 224 << 10
"""How much each connection adds to the limit: enough for a slow HTTP/2 download from a task on another node."""
HOST_MEMORY_FRACTION = 0.1
"""The part of a host's memory that the clients of all its data plane processes may hold."""
ACCOUNT_BYTES_MAX = 24 << 20
"""A connection that holds more is shed, even if the process has room."""
ACCOUNT_TIGHT_BYTES = 2 << 20
"""A connection that holds more reads in small pieces, even if the process has room."""
MEASURE_INTERVAL_BYTES = 4 << 20
"""The connections are measured again once they may have grown by this much in total."""
SHED_TARGET_FRACTION = 7 / 8
"""Shedding continues down to this fraction of the limit, so that the costly rounds of shedding are rare."""
STALL_MAX_S = 10.0
"""When choosing connections to shed, longer stalls count as this long, so that they cannot outweigh size."""
WARNING_DURATION_S = 30.0
"""How long `status` reports a shed connection."""


class MemoryHolder(Protocol):
    """A client's connection, with everything that the process holds on its behalf."""

    def measure_memory(self) -> int:
        """Return an estimate of the bytes held now."""

    def measure_stall_s(self) -> float:
        """Return how long the connection has made no progress, or 0 for a stream that is merely idle."""

    def shed(self) -> None:
        """Abort the connection and free its memory at once."""


class MemoryAccount:
    """One connection's part of a budget."""

    __slots__ = ("_budget", "allowance_bytes", "held_bytes")

    def __init__(self, budget: "MemoryBudget", allowance_bytes: int) -> None:
        self._budget = budget
        self.allowance_bytes = allowance_bytes
        self.held_bytes = 0
        """The result of the last measurement."""

    @property
    def is_tight(self) -> bool:
        """True if the connection should read in small pieces."""
        return self._budget.is_tight or self.held_bytes > ACCOUNT_TIGHT_BYTES

    def charge(self, size_bytes: int) -> None:
        """Record that the connection may have grown by this much.

        This may shed any connection, including the caller. Call it last in a callback of the event loop.
        """
        budget = self._budget
        budget.charged.add(self)
        budget.unmeasured_bytes += size_bytes
        if budget.unmeasured_bytes > MEASURE_INTERVAL_BYTES:
            budget.enforce()

    def charge_later(self, size_bytes: int) -> None:
        """Record possible growth like `charge`, but close no connection now. The next `charge` enforces the limit."""
        self._budget.charged.add(self)
        self._budget.unmeasured_bytes += size_bytes

    def hand_over(self, holder: MemoryHolder) -> None:
        """Replace the object that measures and closes the connection, when the connection changes its protocol."""
        self._budget.replace_holder(self, holder)

    def close(self) -> None:
        """Remove the connection from the budget. Later calls and charges have no effect on it."""
        self._budget.close_account(self)


class MemoryBudget:
    """The memory limit for the clients of one process."""

    def __init__(self, bytes_max: int = BASE_BYTES) -> None:
        """Create a budget whose limit never exceeds `bytes_max`, however many connections there are."""
        self._bytes_max = bytes_max
        self._holders: dict[MemoryAccount, MemoryHolder] = {}
        self.charged: set[MemoryAccount] = set()
        """The accounts that may have grown since they were measured, by `unmeasured_bytes` in total."""
        self.unmeasured_bytes = 0
        self._allowances_bytes = 0
        self.held_bytes = 0
        self.is_tight = False
        """Whether more than half of the limit is used, so that all connections should read in small pieces."""
        self.shed_count = 0
        self._reported_shed_count = 0
        self._warn_until = float("-inf")

    @property
    def limit_bytes(self) -> int:
        """The limit for the current number of connections."""
        return min(max(BASE_BYTES, self._allowances_bytes), self._bytes_max)

    def open_account(self, holder: MemoryHolder, allowance_bytes: int = ALLOWANCE_BYTES) -> MemoryAccount:
        """Add a connection. Its holder must close the account when the connection ends."""
        account = MemoryAccount(self, allowance_bytes)
        self._allowances_bytes += allowance_bytes
        self._holders[account] = holder
        return account

    def replace_holder(self, account: MemoryAccount, holder: MemoryHolder) -> None:
        """Replace the holder of an account, unless the account is closed."""
        if account in self._holders:
            self._holders[account] = holder

    def close_account(self, account: MemoryAccount) -> None:
        """Remove a connection, unless it was removed before."""
        if self._holders.pop(account, None) is not None:
            self.held_bytes -= account.held_bytes
            self._allowances_bytes -= account.allowance_bytes
            account.held_bytes = 0
        self.charged.discard(account)

    def enforce(self) -> None:
        """Measure the connections that may have grown, and shed connections if a limit is exceeded."""
        charged = list(self.charged)
        self.charged.clear()
        self.unmeasured_bytes = 0
        self._measure(charged)
        if self.held_bytes > self.limit_bytes:
            self._shed_to_limit()
        self.is_tight = self.held_bytes > self.limit_bytes // 2

    def tick(self) -> None:
        """Measure the connections that may have freed memory since their last charge. Call about once a second."""
        # A connection within its allowance is not worth the cost of a measurement, unless memory is short.
        for account in self._holders:
            if self.is_tight or account.held_bytes > account.allowance_bytes:
                self.charged.add(account)
        self.enforce()

    def shedding_warning(self, now: float) -> str | None:
        """Return a warning for `status` if connections were shed recently. Call it regularly."""
        if self.shed_count > self._reported_shed_count:
            self._reported_shed_count = self.shed_count
            self._warn_until = now + WARNING_DURATION_S
        if now > self._warn_until:
            return None
        return (
            f"{self.shed_count} connections were closed so far, the last one just now, because their clients held too "
            "much memory. This is a flood, or more slow clients than this node can serve. Check who is connected "
            "with 'ss -tn'"
        )

    def _measure(self, accounts: list[MemoryAccount]) -> None:
        """Update the accounts with their memory use, and abort any connection above the per-connection limit."""
        for account in accounts:
            holder = self._holders.get(account)
            if holder is None:
                continue
            held_bytes = holder.measure_memory()
            self.held_bytes += held_bytes - account.held_bytes
            account.held_bytes = held_bytes
            if held_bytes > ACCOUNT_BYTES_MAX:
                self._shed(account)

    def _shed_to_limit(self) -> None:
        """Abort the largest and longest stalled connections until the total is safely below the limit."""
        # Measure all connections first, so that none is aborted because of memory that has been freed since.
        self._measure(list(self._holders))
        # Compute the target once. The limit falls with each aborted connection, so tracking it could abort nearly all.
        target_bytes = self.limit_bytes * SHED_TARGET_FRACTION
        if self.held_bytes <= target_bytes:
            return
        for account in sorted(self._holders, key=self._shedding_priority, reverse=True):
            self._shed(account)
            if self.held_bytes <= target_bytes:
                return

    def _shedding_priority(self, account: MemoryAccount) -> tuple[bool, float]:
        """Return a sort key that is greatest for the connection to abort first.

        Connections above their allowance come first. Within each group, size is weighted by the duration of the stall.
        """
        stall_s = min(self._holders[account].measure_stall_s(), STALL_MAX_S)
        return account.held_bytes > account.allowance_bytes, account.held_bytes * (1 + stall_s)

    def _shed(self, account: MemoryAccount) -> None:
        """Abort a connection to free its memory, unless it is closed already."""
        holder = self._holders.get(account)
        if holder is not None:  # shedding one side of a proxied connection may have closed the other
            self.close_account(account)
            self.shed_count += 1
            holder.shed()


def compute_bytes_max(host_bytes: int, processes: int) -> int:
    """Return the most that the clients of one of a host's data plane processes may hold."""
    return max(BASE_BYTES, int(host_bytes * HOST_MEMORY_FRACTION) // processes)
