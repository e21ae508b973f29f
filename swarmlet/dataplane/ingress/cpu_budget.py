"""Limits on the CPU time that one stack's patterns and compression take from the shared data plane. No I/O."""

BURST_S = 2.0
"""How far the time at which a budget is full again may lie in the future before work is refused."""


class CpuBudget:
    """A token bucket of CPU time, stored as the time at which it is full again."""

    def __init__(self, core_fraction: float) -> None:
        self._core_fraction = core_fraction
        self._full_at = 0.0

    def is_exhausted(self, now: float) -> bool:
        """Return whether further work must be refused."""
        return self._full_at > now + BURST_S

    def charge(self, cpu_s: float, now: float) -> None:
        """Record work that has been done. The budget refills by `core_fraction` CPU seconds per second."""
        self._full_at = max(self._full_at, now) + cpu_s / self._core_fraction


class StackBudgets:
    """The CPU budgets of one stack."""

    def __init__(self) -> None:
        self.patterns = CpuBudget(core_fraction=0.1)
        self.compression = CpuBudget(core_fraction=0.25)
