"""Judge how the values of one column have changed, from their texts alone.

Nothing tells an intended conversion from a corruption: prices in cents look like prices that were multiplied by
mistake. So every change needs an approval, unless the new text provably says all that the old one did.
"""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

VERSION_NAME = re.compile("version|revision|migrat|schema|upgrade", re.IGNORECASE)
_DECIMAL = re.compile(r"-?\d+\.\d+")
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d")
_UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)
_VERSION = re.compile(r"v?\d+(\.\d+)*")
_BOOLEANS = {"t": "1", "true": "1", "f": "0", "false": "0"}


class ValuePair(NamedTuple):
    """The texts of one value before and after. NULL is empty."""

    old: str
    new: str


def is_preserved(pair: ValuePair, *, has_new_type: bool) -> bool:
    """Return whether a value is the same in another notation, or is a JSON document that has only gained keys."""
    if pair.old == pair.new:
        return True
    # Within one type, the notation is the application's own, and `1.10` may differ from `1.1`.
    if has_new_type and _normalize(pair.old) == _normalize(pair.new):
        return True
    if pair.old.startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            return _is_subset(json.loads(pair.old), json.loads(pair.new))
    return False


def is_later_version(pair: ValuePair) -> bool:
    """Return whether a value has advanced like a version or the time of a migration, or has only such changed keys."""
    if pair.old.startswith("{"):
        with suppress(ValueError, RecursionError):
            return _has_only_later_versions(json.loads(pair.old), json.loads(pair.new))
    is_version = all(_VERSION.fullmatch(text) for text in pair)
    is_time = all(_TIMESTAMP.match(text) for text in pair)
    return (is_version or is_time) and _list_numbers(pair.new) > _list_numbers(pair.old)


def is_irreversible(pairs: Sequence[ValuePair]) -> bool:
    """Return whether different values have become equal, so that the new ones cannot tell what the old ones were."""
    return len({pair.new for pair in pairs}) < len(set(pairs))


def split_words(text: str) -> set[str]:
    """Return a text's words and numbers, which survive a split, a merge or a move into a document."""
    return set(re.findall(r"\w+", text))


def _normalize(text: str) -> str:
    """Return a text without what its type has added. Leading zeros stay, since a postal code needs them."""
    if _DECIMAL.fullmatch(text):
        return text.rstrip("0").rstrip(".")
    if _UUID.fullmatch(text):
        return text.replace("-", "").lower()
    if _TIMESTAMP.match(text):
        with suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat(text)
            return moment.replace(tzinfo=moment.tzinfo or UTC).astimezone(UTC).isoformat()
    return _BOOLEANS.get(text, text.rstrip(" "))


def _is_subset(old: object, new: object) -> bool:
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and _is_subset(value, new[key]) for key, value in old.items())
    return old == new


def _has_only_later_versions(old: object, new: object, name: str = "") -> bool:
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and _has_only_later_versions(value, new[key], key) for key, value in old.items())
    return old == new or (bool(VERSION_NAME.search(name)) and is_later_version(ValuePair(str(old), str(new))))


def _list_numbers(text: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", text)]
