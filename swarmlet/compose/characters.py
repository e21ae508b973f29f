"""Names the characters that look like a space or like nothing, which text from web pages and chats often has."""

import re
import unicodedata

INVISIBLE = "[\xa0\xad\u1680\u2000-\u200f\u202a-\u202f\u205f-\u2064\u2066-\u2069\u3000\ufeff]"
"""A regular expression for one of them."""


def describe_invisible(text: str) -> str:
    """Return words that name the first invisible character of a text, or an empty string if it has none."""
    match = re.search(INVISIBLE, text)
    if match is None:
        return ""
    return f"the invisible character U+{ord(match[0]):04X} ({unicodedata.name(match[0]).lower()})"
