"""Conversion between Unix signal names and numbers.

Names follow signal(7), with or without `SIG`; real-time signals are written `SIGRTMIN+3` or `SIGRTMAX-2`. Their numbers
are those of a container's C library (34 to 64), not those that Python sees.
"""

import re
import signal

SIGNAL_MAX = 64
_RTMIN = 34
_REAL_TIME = re.compile(r"SIGRT(?:MIN\+|(?P<from_max>MAX)-)(?P<offset>[0-9]{1,2})")


def signal_number(written: str) -> int | None:
    """Parse a signal name or number. Return None if it is invalid."""
    name = f"SIG{written.upper().removeprefix('SIG')}"
    if re.fullmatch("[0-9]{1,9}", written):
        number = int(written)
    elif real_time := _REAL_TIME.fullmatch(name):
        offset = int(real_time["offset"])
        number = SIGNAL_MAX - offset if real_time["from_max"] else _RTMIN + offset
    else:
        number = int(signal.Signals.__members__.get(name, 0))  # an unknown name gets 0, which fails the check below
    return number if 1 <= number <= SIGNAL_MAX else None


def signal_name(number: int) -> str:
    """Return a signal's name, such as `SIGKILL` for 9, or `signal N` if it has none."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"SIGRTMIN+{number - _RTMIN}" if _RTMIN < number <= SIGNAL_MAX else f"signal {number}"
