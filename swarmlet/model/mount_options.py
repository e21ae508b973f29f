"""The parts of a volume's `driver_opts` that are stored encrypted: all values in `o`, such as an SMB password.

Option names and flags stay readable, because admission policies and the scheduler need them. A ciphertext is bound to
the network share rather than to a stack, because several stacks can mount one volume, and compare and copy its options.
"""

import re
from collections.abc import Callable, Mapping
from hashlib import sha256

_ASSIGNMENT = re.compile(r'=((?:"[^"]*"|,,|[^,])+)')
"""Matches `=VALUE`. As in mount(8) and mount.cifs(8), a comma within quotes or a doubled comma does not end a value."""
_QUOTING = re.compile(r"""["'\\,]""")
_QUOTED_CIPHERTEXT = re.compile(r'"(\0[^"]*)"')
"""Matches an encrypted value in quotes. An encrypted value starts with NUL (`encrypted_fields.TEXT_MARK`)."""


def identify_share(options: Mapping[str, str]) -> str:
    """Return a name for the network share, to which its encrypted values are bound. No stack can have this name."""
    share = repr((options.get("type"), options.get("device")))
    return f"share.{sha256(share.encode()).hexdigest()[:16]}"


def list_option_values(options: Mapping[str, str]) -> list[str]:
    """Return the non-empty values in `o`, whether or not they are encrypted."""
    return [_unquote_ciphertext(value) for value in _ASSIGNMENT.findall(options.get("o", ""))]


def convert_option_values(options: Mapping[str, str], convert: Callable[[str], str]) -> dict[str, str]:
    """Return the options with `convert` applied to each of `list_option_values`."""

    def convert_assignment(match: re.Match[str]) -> str:
        converted = convert(_unquote_ciphertext(match[1]))
        # Admission policies refuse a value with quotes or commas, which could hide further options. So the ciphertext
        # of such a value is put in quotes, to be refused as well.
        if converted.startswith("\0") and _QUOTING.search(match[1]):
            return f'="{converted}"'
        return f"={converted}"

    if "o" not in options:
        return dict(options)
    return {**options, "o": _ASSIGNMENT.sub(convert_assignment, options["o"])}


def _unquote_ciphertext(value: str) -> str:
    quoted = _QUOTED_CIPHERTEXT.fullmatch(value)
    return quoted[1] if quoted else value
