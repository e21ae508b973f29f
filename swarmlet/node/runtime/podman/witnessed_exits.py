"""A record of the programs that an agent saw exit by themselves, kept across reboots. All methods block.

At shutdown a program is told to stop, and may exit with 0 although its work is unfinished. So an exit code
from an earlier boot counts only if it is recorded here. A lost record makes the code unknown, which is safe.

Within one boot the agent itself stops programs, when they are unhealthy or lose their lease. Such a stop is recorded as
a run without an end, so that the next agent does not take the resulting 0 for a success.
"""

from contextlib import suppress
from pathlib import Path

RunTimes = tuple[float | None, float | None]
"""The start and end of a run, according to the engine."""


class WitnessedExits:
    """One small file per container, which identifies the run of its last witnessed exit."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def add(self, container_id: str, run: RunTimes) -> None:
        """Record an exit."""
        with suppress(OSError):
            self._directory.mkdir(parents=True, exist_ok=True)
            (self._directory / container_id).write_text(repr(run))

    def has(self, container_id: str, run: RunTimes) -> bool:
        """Return whether this exit was recorded."""
        try:
            return (self._directory / container_id).read_bytes() == repr(run).encode()
        except OSError:
            return False

    def add_stop(self, container_id: str, started_at: float | None) -> None:
        """Record that the agent is about to stop a run."""
        self.add(container_id, (started_at, None))

    def has_stop(self, container_id: str, started_at: float | None) -> bool:
        """Return whether an agent has tried to stop this run."""
        return self.has(container_id, (started_at, None))

    def remove(self, container_id: str) -> None:
        """Drop the record of a removed container."""
        with suppress(OSError):
            (self._directory / container_id).unlink()
