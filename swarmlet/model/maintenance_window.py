"""The weekly times at which automatic updates may change production. Pure: callers pass in the time."""

import re
from datetime import datetime, timedelta
from typing import NamedTuple
from zoneinfo import ZoneInfo

from swarmlet.model.service.schedule import time_zones

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_DAY = "|".join(DAYS)
_TIME = r"(?:[01]\d|2[0-3]):[0-5]\d"
_WINDOW = re.compile(
    rf"(?:(?P<days>(?:{_DAY})(?:,(?:{_DAY}))*) )?(?P<start>{_TIME})-(?P<end>{_TIME}|24:00)(?: (?P<zone>\S+))?"
)


class MaintenanceWindow(NamedTuple):
    """A period of the day. One that ends before it starts reaches into the next day."""

    days: frozenset[int]
    """The days on which it starts, with Monday as 0."""
    start: timedelta
    duration: timedelta
    zone: ZoneInfo

    def contains(self, at: float) -> bool:
        """Return whether a Unix time is in the window."""
        # Moved back by its start, the window begins at midnight of its day. This follows the local clock.
        shifted = datetime.fromtimestamp(at, self.zone) - self.start
        since_midnight = timedelta(hours=shifted.hour, minutes=shifted.minute)
        return shifted.weekday() in self.days and since_midnight < self.duration


def parse_window(text: str) -> MaintenanceWindow:
    """Parse `[DAY,…] HH:MM-HH:MM [ZONE]`. Raises `ValueError`."""
    match = _WINDOW.fullmatch(text)
    if match is None or match["start"] == match["end"]:
        raise ValueError('must be two different times, as in "02:00-05:00" or "sat,sun 22:00-04:00 Europe/Berlin"')
    zone = match["zone"] or "UTC"
    if zone not in time_zones():
        raise ValueError("must end with a time zone such as UTC or Europe/Berlin")

    days = frozenset(map(DAYS.index, match["days"].split(",") if match["days"] else DAYS))
    start = _parse_time(match["start"])
    end = _parse_time(match["end"])
    duration = end - start if end > start else end - start + timedelta(days=1)
    return MaintenanceWindow(days, start, duration, ZoneInfo(zone))


def _parse_time(text: str) -> timedelta:
    hours, minutes = text.split(":")
    return timedelta(hours=int(hours), minutes=int(minutes))
