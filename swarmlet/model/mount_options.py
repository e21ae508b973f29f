"""The parts of a volume's `driver_opts` that are stored encrypted: all values in `o`, such as an SMB password.

The names and flags stay readable, because policies and the scheduler judge a mount by them. The values belong to the
share and not to a stack, because stacks that mount one volume compare and copy its options.
"""

import re
from collections.abc import Callable, Mapping
from hashlib import sha256

_ASSIGNMENT = re.compile(r'=((?:"[^"]*"|,,|[^,])+)')
"""As in mount(8) and mount.cifs(8), a comma within quotes or a doubled comma does not end a value."""
_QUOTING = re.compile(r"""["'\\,]""")
_QUOTED_CIPHERTEXT = re.compile(r'"(\0[^"]*)"')


def identify_share(options: Mapping[str, str]) -> str:
    """Return the name to which the encrypted values are bound. No stack can have it."""
    share = repr((options.get("type"), options.get("device")))
    return f"share.{sha256(share.encode()).hexdigest()[:16]}"


def list_option_values(options: Mapping[str, str]) -> list[str]:
    """Return the non-empty values in `o`, whether or not they are encrypted."""
    return [_unquote_ciphertext(value) for value in _ASSIGNMENT.findall(options.get("o", ""))]


def convert_option_values(options: Mapping[str, str], convert: Callable[[str], str]) -> dict[str, str]:
    """Return the options with `convert` applied to each of `list_option_values`."""

    def convert_assignment(match: re.Match[str]) -> str:
        converted = convert(_unquote_ciphertext(match[1]))
        # Policies distrust a value that could hide further options, so its ciphertext must look like one too.
        if converted.startswith("\0") and _QUOTING.search(match[1]):
            return f'="{converted}"'
        return f"={converted}"

    if "o" not in options:
        return dict(options)
    return {**options, "o": _ASSIGNMENT.sub(convert_assignment, options["o"])}


def _unquote_ciphertext(value: str) -> str:
    quoted = _QUOTED_CIPHERTEXT.fullmatch(value)
    return quoted[1] if quoted else value
