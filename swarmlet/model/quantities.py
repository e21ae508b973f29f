"""Parses durations and sizes as Compose writes them (`1m30s`, `512m`), and formats them, times and lists for people.

Source: https://docs.docker.com/reference/compose-file/extension/#specifying-durations and #specifying-byte-values.
Durations are Go's (a sum of numbers with units); all size units are powers of 1024, as in every container engine.
"""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import Literal

from swarmlet.errors import SwarmletError, quote_for_message

DURATION_S_MAX = 365 * 24 * 3600.0
"""One year. Anything longer is assumed to be a typo."""
SIZE_BYTES_MAX = 2**60
"""One exbibyte, well within the 63 bits that engines use."""

_NUMBER = r"[0-9]{1,20}(?:\.[0-9]{0,9})?|\.[0-9]{1,9}"
_DURATION = re.compile(rf"(?:(?:{_NUMBER})(?:ns|us|µs|μs|ms|s|m|h))+")
_DURATION_PART = re.compile(rf"({_NUMBER})(ns|us|µs|μs|ms|s|m|h)")
_SIZE = re.compile(rf"({_NUMBER}) ?([kmgtp]?)(?:i?b)?", re.IGNORECASE)
# Decimal avoids accumulating rounding errors; the sum is rounded once.
_SECONDS_BY_UNIT = {
    "ns": Decimal("1e-9"),
    "us": Decimal("1e-6"),
    "µs": Decimal("1e-6"),  # with the micro sign
    "μs": Decimal("1e-6"),  # with the Greek letter mu
    "ms": Decimal("1e-3"),
    "s": Decimal(1),
    "m": Decimal(60),
    "h": Decimal(3600),
}
_EXPONENT_BY_UNIT = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
_SIZE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")


class BadQuantity(SwarmletError):
    """An invalid duration or size. The message suggests a fix."""


def parse_duration_s(text: str) -> float:
    """Parse a Compose duration such as `1m30s` into seconds. Raises `BadQuantity`."""
    if text == "0":
        return 0.0
    # The length limit bounds the regular expression's running time.
    if len(text) > 100 or not _DURATION.fullmatch(text):
        # If the user has only forgotten the unit, suggest the same number in seconds.
        example = f"{text}s" if text.isascii() and text.isdigit() and len(text) < 10 else "1m30s"
        raise BadQuantity(
            f"{quote_for_message(text)} is not a valid duration, use a number with ms, s, m or h, like {example}"
        )
    seconds = sum(Decimal(number) * _SECONDS_BY_UNIT[unit] for number, unit in _DURATION_PART.findall(text))
    if seconds > DURATION_S_MAX:
        raise BadQuantity(f"{quote_for_message(text)} is longer than a year, use less than 8760h")
    return float(seconds)


def parse_duration_or_days_s(text: str) -> float:
    """Parse a Compose duration, or a number of days such as `7d`, into seconds. Raises `BadQuantity`."""
    days = re.fullmatch(r"([0-9]{1,4})d", text)
    return parse_duration_s(f"{int(days[1]) * 24}h" if days else text)


def parse_size_bytes(text: str) -> int:
    """Parse a Compose size such as `512m` into bytes. Raises `BadQuantity`."""
    matched = _SIZE.fullmatch(text) if len(text) <= 40 else None
    if matched is None:
        raise BadQuantity(f"{quote_for_message(text)} is not a valid size, use an integer with b, k, m or g, like 512m")
    number, unit = matched.groups()
    size = Decimal(number) * 1024 ** _EXPONENT_BY_UNIT[unit.lower()]
    if size > SIZE_BYTES_MAX:
        raise BadQuantity(f"{quote_for_message(text)} is more than any host has, use a smaller size")
    return int(size)


def format_size(size_bytes: float) -> str:
    """Format a byte count with up to three significant digits, such as `512 MiB` or `1.25 GiB`."""
    # Each unit is 2**10 times the previous one, so the number of bits selects the unit.
    highest_bit = max(int(size_bytes).bit_length() - 1, 0)
    power = min(highest_bit // 10, len(_SIZE_UNITS) - 1)
    number = size_bytes / 1024**power
    if number >= 100 or power == 0:
        decimals = 0
    elif number >= 10:
        decimals = 1
    else:
        decimals = 2
    return f"{round(number, decimals):g} {_SIZE_UNITS[power]}"


def format_duration(duration_s: float) -> str:
    """Format a duration in the largest unit of which it has at least two, such as `0.4 s`, `90 min` or `3 days`."""
    for unit, unit_s in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if duration_s >= 2 * unit_s:
            return f"{duration_s / unit_s:.0f} {unit}"
    decimals = 1 if duration_s < 10 else 0
    return f"{round(max(duration_s, 0), decimals):g} s"


def format_time(at: float, precision: Literal["day", "minute", "second"] = "minute", *, is_local: bool = False) -> str:
    """Format a Unix time, such as `2025-03-01 14:30 UTC`. Only the CLI knows the reader's local time."""
    moment = datetime.fromtimestamp(at, UTC).astimezone(None if is_local else UTC)
    if precision == "day":
        return moment.strftime("%Y-%m-%d")
    text = moment.strftime("%Y-%m-%d %H:%M:%S" if precision == "second" else "%Y-%m-%d %H:%M")
    return text if is_local else f"{text} UTC"


def format_name_list(names: Sequence[str], shown_max: int = 10, *, total_count: int = 0) -> str:
    """Join the first names with commas and count the others, such as `a, b and 3 more`.

    `total_count` is the length of the whole list, if `names` is only its beginning.
    """
    shown_names = names[:shown_max]
    omitted_count = max(total_count, len(names)) - len(shown_names)
    text = ", ".join(shown_names)
    return f"{text} and {omitted_count:,} more" if omitted_count else text
