"""Trace the changes of a deploy to stored variables, which a restore leaves as they are."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from swarmlet.workloads.memory.changes import ServiceParts


class StoredValues(NamedTuple):
    """The stored variables that a deploy does not override, and the text of its files."""

    values: Mapping[str, str] = {}
    files_text: str = ""

    def trace(self, old: ServiceParts, new: ServiceParts) -> list[str]:
        """Return the variables whose values appear in a part of a service that has lacked them."""
        old_parts = _list_texts(old)
        names = []
        for key, text in _list_texts(new).items():
            old_text = old_parts.get(key, "")
            if text == old_text:
                continue
            candidates = [name for name in self.values if self._is_in(name, text) and not self._is_in(name, old_text)]
            # Several variables may have one value, such as `true`.
            named = [name for name in candidates if self._is_written_at(name, key.rpartition(".")[2])]
            names += named or [name for name in candidates if name in self.files_text]
        return names

    def _is_in(self, name: str, text: str) -> bool:
        value = self.values[name]
        return bool(value) and value in text and re.search(rf"(?<!\w){re.escape(value)}(?!\w)", text) is not None

    def _is_written_at(self, name: str, key: str) -> bool:
        reference = rf"{re.escape(key)}\W[^\n$,]{{0,200}}\$\{{?{re.escape(name)}\b"
        return name == key or re.search(reference, self.files_text) is not None


def _list_texts(parts: ServiceParts) -> dict[str, str]:
    """Return a service's parts as text, without the digests, in which a short value could appear by chance."""
    texts = {key: str(value) for key, value in parts.flatten().items() if key not in parts.files}
    return texts | {"image": parts.image.partition("@")[0]}
