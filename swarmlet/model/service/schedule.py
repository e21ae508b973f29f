"""Cron schedules for jobs, with time zones. Pure: callers pass in the time.

An expression has five fields, six with seconds first, or is a macro such as @daily. Daylight saving time follows
Debian's cron: runs in a skipped hour happen right after it, and fixed times in a repeated hour run once. A schedule
whose minute or hour starts with `*` follows elapsed time. Seconds only subdivide the selected minutes and do not affect
these rules. docs/reference/dependencies.md explains the choice of cronsim.
"""

from datetime import UTC, datetime
from functools import lru_cache
from importlib.resources import files
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError
from msgspec import Struct

from swarmlet.errors import SwarmletError

INTERVAL_MIN_S = 5
"""Minimum interval between runs, because each run costs several Raft writes."""
MISSED_RUNS_MAX = 1_000
"""Missed runs are counted only up to this limit, to bound the work after a long outage."""
EXPRESSION_CHARS_MAX = 200
_REPEATED_TIMES_MAX = 200
"""Maximum number of duplicate times that cronsim may yield in a repeated hour."""
_MACROS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_VALIDATION_START = datetime(2024, 1, 1, tzinfo=UTC)
"""An arbitrary fixed time, from which an expression is evaluated to check that it ever fires."""


class BadSchedule(SwarmletError):
    """An invalid cron expression or time zone. The message suggests a fix."""


class Schedule(Struct, frozen=True):
    """A parsed cron schedule in a time zone."""

    minutes: str
    """The cron expression without its seconds.

    Seconds are kept apart: the cronsim library handles daylight saving time like Debian's cron only for five fields.
    """
    seconds: tuple[int, ...]
    """The seconds within each selected minute, in ascending order."""
    zone: ZoneInfo

    def next_after(self, moment: float) -> float | None:
        """Return the first scheduled Unix time after the given one, or None if there is none within 50 years."""
        # Start just before the current minute, which may still have a scheduled second left. If not, take the next.
        current_minute_start = moment // 60 * 60
        minute = self._next_minute(current_minute_start - 1)
        if minute is not None and minute + self.seconds[-1] <= moment:
            minute = self._next_minute(minute)
        if minute is None:
            return None
        return next(minute + second for second in self.seconds if minute + second > moment)

    def _next_minute(self, timestamp: float) -> float | None:
        """Return the start of the first scheduled minute after a Unix time, or None if there is none."""
        times = CronSim(self.minutes, datetime.fromtimestamp(timestamp, self.zone))
        # When daylight saving time ends, an hour repeats, and cronsim may first yield times that have already passed.
        for _ in range(_REPEATED_TIMES_MAX):
            candidate = next(times, None)
            if candidate is None:
                return None
            if candidate.timestamp() > timestamp:
                return candidate.timestamp()
        return None

    def times_between(self, after: float, until: float) -> list[float]:
        """Return the scheduled Unix times in (after, until], at most `MISSED_RUNS_MAX` of them."""
        times: list[float] = []
        while len(times) < MISSED_RUNS_MAX:
            timestamp = self.next_after(times[-1] if times else after)
            if timestamp is None or timestamp > until:
                break
            times.append(timestamp)
        return times


@lru_cache(maxsize=256)
def parse_schedule(expression: str, zone: str) -> Schedule:
    """Parse a cron expression and a time zone name. Raises `BadSchedule`."""
    normalized = " ".join(_MACROS.get(expression.strip().lower(), expression).split())
    if len(normalized) > EXPRESSION_CHARS_MAX:
        raise BadSchedule(f"is longer than {EXPRESSION_CHARS_MAX} characters, use five fields like '30 2 * * *'")
    try:
        parsed = CronSim(normalized, _VALIDATION_START)
        ever_fires = next(parsed, None) is not None
    except CronSimError as error:
        cause = str(error)[:1].lower() + str(error)[1:]
        raise BadSchedule(
            f"'{expression}' is not a valid schedule ({cause}), use five fields like '30 2 * * *' or @daily"
        ) from error
    if not ever_fires:
        raise BadSchedule(f"'{expression}' never fires, use a day that exists, like '0 0 28 2 *'")

    # Check the gaps between the scheduled seconds of a minute.
    seconds = sorted(parsed.seconds)
    following_seconds = [*seconds[1:], seconds[0] + 60]  # the last gap reaches into the next minute
    gaps = [later - earlier for earlier, later in zip(seconds, following_seconds, strict=True)]
    if min(gaps) < INTERVAL_MIN_S:
        raise BadSchedule(
            f"'{expression}' fires more often than every {INTERVAL_MIN_S} s, use at most '*/{INTERVAL_MIN_S} * * * * *'"
        )
    five_fields = " ".join(parsed.parts[1:])  # cronsim's first part is always the seconds
    return Schedule(five_fields, tuple(seconds), _load_zone(zone))


def _load_zone(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name)
    except (ValueError, OSError, LookupError) as error:
        raise BadSchedule(f"'{name}' is not a valid time zone, use a name like UTC or Europe/Berlin") from error


@lru_cache(maxsize=1)
def time_zones() -> frozenset[str]:
    """Return the time zone names that are the same on every node, excluding host-specific ones like `localtime`."""
    return frozenset(files("tzdata").joinpath("zones").read_text(encoding="utf-8").split())
