"""A sample of the URLs that a route has recently served, which rehearsals replay. The caller supplies the time.

- The sample is as confidential as logs. It exists only in memory, and has no queries, headers or bodies.
- Paths that differ only in their ids share one entry, and one top-level directory gets a limited share of the entries.
- In a full sample, a path replaces another only when it is requested again, which a scanner or a crawler does not do
  (the "doorkeeper" of TinyLFU, Einziger et al. 2017).
"""

import re
from collections import Counter
from collections.abc import Iterable
from itertools import chain, zip_longest

from msgspec import Struct

PATHS_MAX = 128
SECTION_PATHS_MAX = 48
PATH_BYTES_MAX = 256
CANDIDATES_MAX = 256
URLS_MAX = 200
"""The limit for all routes of a stack together."""
RESPONSE_S_MAX = 10.0
"""A slower request is probably a long poll, for which every replay would have to wait."""
STALE_S = 86_400.0
EXPIRY_S = 7 * 86_400.0
_ID = re.compile(rb"/(?!v\d/)[^/.\d]*+\d[^/.]*")
"""Matches a segment with a digit, up to its extension, unless it is the version of an API."""


class _Entry(Struct, gc=False):
    """The latest of the URLs that differ only in their ids."""

    section: bytes
    url: bytes = b""
    seen_at: float = 0.0
    hit_count: int = 0


class PathSample:
    """The sample of one route in one process."""

    def __init__(self, prefix: str) -> None:
        self._prefix_bytes = len(prefix.rstrip("/"))
        self._entries: dict[bytes, _Entry] = {}
        self._section_sizes = Counter[bytes]()
        self._candidates: set[int] = set()
        """The hashes of paths for which there was no room."""
        self._next_eviction_at = 0.0

    def record(self, host: bytes, port: int, is_secure: bool, path: bytes, now: float) -> None:
        """Record a successful GET request."""
        if len(path) > PATH_BYTES_MAX:
            return
        relative_path = path[self._prefix_bytes :]
        entry = self._entries.get(relative_path)
        if entry is None:
            shape = _ID.sub(b"/#", relative_path)
            entry = self._entries.get(shape) or self._admit(shape, now)
        # A burst counts once, so that steady use outranks it.
        if entry is not None and (now >= entry.seen_at + 1 or not entry.hit_count):
            entry.url = b"%b://%b:%d%b" % (b"https" if is_secure else b"http", host, port, path)
            entry.seen_at = now
            entry.hit_count += 1

    def list_urls(self, now: float) -> list[str]:
        """Return the URLs, beginning with the most requested of each top-level directory."""
        urls_by_section: dict[bytes, list[str]] = {}
        for entry in sorted(self._entries.values(), key=lambda entry: -entry.hit_count):
            if now < entry.seen_at + EXPIRY_S:
                urls_by_section.setdefault(entry.section, []).append(entry.url.decode("latin-1"))
        return merge_samples(urls_by_section.values())

    def _admit(self, shape: bytes, now: float) -> _Entry | None:
        """Add an entry if there is room, or if its path was requested a short while ago too."""
        section = shape[1:].partition(b"/")[0]
        is_section_full = self._section_sizes[section] >= SECTION_PATHS_MAX
        if is_section_full or len(self._entries) >= PATHS_MAX:
            if hash(shape) not in self._candidates or now < self._next_eviction_at:
                if len(self._candidates) >= CANDIDATES_MAX:
                    self._candidates.clear()
                self._candidates.add(hash(shape))
                return None
            self._next_eviction_at = now + 1  # an eviction reads all entries
            self._evict(section if is_section_full else None, now)
        self._section_sizes[section] += 1
        self._entries[shape] = _Entry(section)
        return self._entries[shape]

    def _evict(self, section: bytes | None, now: float) -> None:
        """Remove a stale entry or else the least requested one, from a section or from the whole sample."""

        def rank(shape: bytes) -> tuple[bool, int, float]:
            entry = self._entries[shape]
            # Among equals the newest goes, so that a flood replaces only its own paths.
            return now < entry.seen_at + STALE_S, entry.hit_count, -entry.seen_at

        shapes = [shape for shape, entry in self._entries.items() if section in (None, entry.section)]
        evicted = self._entries.pop(min(shapes, key=rank))
        self._section_sizes -= Counter([evicted.section])


def merge_samples(samples: Iterable[Iterable[str]]) -> list[str]:
    """Take distinct URLs from each sample in turn, up to `URLS_MAX`."""
    alternating_urls = chain.from_iterable(zip_longest(*samples))
    distinct_urls = dict.fromkeys(filter(None, alternating_urls))
    return list(distinct_urls)[:URLS_MAX]
