"""The difference between two responses of a listing.

Items are keyed by their JSON text, so every listing works, whatever its ids, and no item is parsed. A patch is the new
response, with each run of unchanged items replaced by its `[start, end)` in the old one.
"""

from contextlib import suppress

import msgspec
from msgspec import Raw


def compute_patch(before: bytes, after: bytes) -> dict[str, object] | None:
    """Return the patch from one response to the next, or None unless both are listings of objects."""
    with suppress(msgspec.DecodeError, KeyError):
        fields = _split_fields(after)
        old_items = msgspec.json.decode(_split_fields(before)["items"], type=list[Raw])
        positions = {bytes(item): position for position, item in enumerate(old_items)}

        # Each element is either a new item's JSON, or a range [start, end) of items to copy from the old response.
        items: list[Raw | list[int]] = []
        for item in msgspec.json.decode(fields["items"], type=list[Raw]):
            text = bytes(item)
            if not text.startswith(b"{"):
                return None  # an item that is not an object could be mistaken for a range
            position = positions.get(text)
            previous = items[-1] if items else None
            if position is None:
                items.append(item)
            elif isinstance(previous, list) and previous[1] == position:
                previous[1] += 1  # the run of unchanged items continues
            else:
                items.append([position, position + 1])
        return {**fields, "items": items}
    return None


def is_same_content(before: bytes, after: bytes) -> bool:
    """Return True if two responses are equal, ignoring the store revision of a listing."""
    old = _split_fields(before)
    new = _split_fields(after)
    if new.keys() == {"revision", "items"}:
        return old.get("items") == new["items"]
    return before == after


def _split_fields(response: bytes) -> dict[str, Raw]:
    """Return the top-level fields of a JSON object, unparsed; empty if the response is not an object."""
    return msgspec.json.decode(response, type=dict[str, Raw]) if response.startswith(b"{") else {}
