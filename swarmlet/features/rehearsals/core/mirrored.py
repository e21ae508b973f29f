"""Compare how two clones answer the same live requests: one with the current release, and one with the new release.

A difference counts only where the current release has succeeded. Pages that the current release has served may ask for
files and endpoints that the new one has rightly dropped. So 404 counts only on an endpoint that the new release still
serves, and other complaints about a request are no finding.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from swarmlet.features.rehearsals.core.comparison import Measurement
from swarmlet.features.rehearsals.core.new_rows import find_dropped_writes, list_stored_words, list_words
from swarmlet.features.rehearsals.core.responses import LOGIN_PATH
from swarmlet.model.rehearsals import Finding, FindingKind

SHAPES_MAX = 500
DATA_WORDS_MAX = 200_000
COOKIES_MAX = 1000
LOST_WORDS_MIN = 3
SLOW_S = 1.0
SLOW_FACTOR = 5
CERTAIN_COUNT = 3
"""After this many harmful answers, and hardly any others, a trial need not go on."""
LASTING_SHARE_MIN = 0.1
"""A harm that repeats itself counts from this share of a shape's requests, as if it hits only logged-in users."""
DENIAL_STATUSES = (401, 403, 404)
_FORGERY_COOKIE = re.compile(rb"(?i)[cx]srf")


class Answer(NamedTuple):
    """A clone's response."""

    status: int
    """0 if there was none."""
    took_s: float
    body: bytes | None = None
    """None unless it is complete."""
    location: str = ""
    is_logged_in: bool = False
    """Whether the request had a cookie that this very clone has set."""

    def __repr__(self) -> str:
        return f"Answer({self.status})"

    @property
    def is_success(self) -> bool:
        """Whether the request was accepted."""
        return 0 < self.status < 400

    @property
    def asks_for_login(self) -> bool:
        """Whether it redirects to a login page."""
        return bool(LOGIN_PATH.search(self.location.partition("?")[0]))


class Harm(Enum):
    """A way in which the new release answers worse. The values are for the report."""

    ERROR = "ends with a server error"
    REFUSAL = "is refused"
    ABSENCE = "is not found"
    CONTENT = "no longer shows the stored data"
    SLOWNESS = f"takes over {SLOW_FACTOR} times as long"


_COUNTS_MIN = {Harm.ERROR: 1, Harm.REFUSAL: 2, Harm.CONTENT: 2, Harm.SLOWNESS: CERTAIN_COUNT}
"""How often a harm must show by the end of a trial. One error suffices, since both clones have had the same input."""


class MirrorComparison:
    """The evidence from one trial's requests. It has users' data, and never leaves the leader's memory."""

    def __init__(self, data: Measurement) -> None:
        self._data_words = set[bytes]()
        self._counts = defaultdict[str, Counter[Harm | None]](Counter)
        """By the method and the shape of the path. None stands for an answer that is as good."""
        self._lasting_counts = defaultdict[str, Counter[Harm]](Counter)
        """The same, for the reads that have shown a harm twice."""
        self._reversed_counts = Counter[str]()
        """The reads that only the new release has allowed. They show that the clones' rows have other ids."""
        self._written_words = set[bytes]()
        self._untried_labels = set[str]()
        self._first = data
        for words in list_stored_words(data):
            _learn(self._data_words, words)

    @property
    def request_count(self) -> int:
        """How many requests were compared."""
        return sum(counts.total() for counts in self._counts.values())

    @property
    def write_count(self) -> int:
        """How many of those were writes."""
        return sum(counts.total() for label, counts in self._counts.items() if not label.startswith("GET "))

    def note_untried_write(self, label: str) -> None:
        """Record a write that the current release's clone has not accepted, as for lack of a form's token."""
        if len(self._untried_labels) < SHAPES_MAX:
            self._untried_labels.add(label)

    def list_untried_writes(self) -> list[str]:
        """Return the shapes of the writes that were never compared."""
        return sorted(self._untried_labels - self._counts.keys())

    def note_write(self, body: bytes) -> None:
        """Learn the words of a write that both clones have accepted. Pages may show them even if no table does."""
        words = list_words(unquote_to_bytes(body))
        _learn(self._data_words, words)
        _learn(self._written_words, words)

    def find_dropped_writes(self, control: Measurement, after: Measurement) -> list[Finding]:
        """Return the columns in which only the current release has stored the writes."""
        return find_dropped_writes(self._written_words, self._first, control, after)

    def compare(
        self, label: str, current: Answer, new: Answer, *, is_file: bool = False, is_repeat: bool = False
    ) -> Harm | None:
        """Record the answers to one request, and return the harm in the new release's, if any.

        Args:
            is_file: Whether the path has an extension, and so may be that of a script or a picture of the release.
            is_repeat: Whether it is a read that has just shown a harm.
        """
        if label not in self._counts and len(self._counts) >= SHAPES_MAX:
            return None
        if not current.is_success:
            if current.status in DENIAL_STATUSES and new.is_success and label in self._counts:
                self._reversed_counts[label] += 1
            return None
        may_be_absent = label.startswith("GET ") and not is_file
        harm = Harm.ABSENCE if new.status == 404 and may_be_absent else self._find_harm(current, new)
        if harm is not None or new.is_success:
            self._counts[label][harm] += 1
        if harm is not None and is_repeat:
            self._lasting_counts[label][harm] += 1
        return harm

    def list_findings(self, *, is_final: bool) -> Iterator[Finding]:
        """Yield a finding for each shape that shows a harm. Before the end, only the certain ones count."""
        for label, counts in sorted(self._counts.items()):
            for harm in Harm:
                required_count = _COUNTS_MIN.get(harm, CERTAIN_COUNT) if is_final else CERTAIN_COUNT
                is_usual = counts[harm] >= required_count and counts[harm] > 2 * counts[None]
                # An endpoint that is never found has been dropped, together with the pages that ask for it.
                is_usual = is_usual and harm is not Harm.ABSENCE
                if is_usual or self._is_lasting(label, harm):
                    change = f"{harm.value} ({counts[harm]:,} of {counts.total():,} live requests)"
                    yield Finding(kind=FindingKind.BREAKS_REQUESTS, subject=label, change=change)

    def _is_lasting(self, label: str, harm: Harm) -> bool:
        """Return whether some of a shape's reads show a harm whenever they are sent, while others work."""
        counts = self._counts[label]
        lasting_count = self._lasting_counts[label][harm]
        # Rows with other ids make any page differ, and make each clone deny some requests.
        if harm is Harm.CONTENT or lasting_count <= CERTAIN_COUNT * self._reversed_counts[label]:
            return False
        return counts[None] > 0 and lasting_count >= max(CERTAIN_COUNT, LASTING_SHARE_MIN * counts[None])

    def _find_harm(self, current: Answer, new: Answer) -> Harm | None:
        if not new.status or new.status >= 500:
            return Harm.ERROR
        if new.status in (401, 403):
            return Harm.REFUSAL
        if not new.is_success:
            return None
        # A release may end the old sessions, but not those that it has begun itself.
        if current.status == 200 and new.is_logged_in and new.asks_for_login:
            return Harm.REFUSAL
        if current.status == new.status == 200 and self._has_lost_data(current.body, new.body):
            return Harm.CONTENT
        return Harm.SLOWNESS if new.took_s > max(SLOW_S, SLOW_FACTOR * current.took_s) else None

    def _has_lost_data(self, current_body: bytes | None, new_body: bytes | None) -> bool:
        """Return whether a page lacks much of the stored data that it showed. Its own wording may change freely."""
        if current_body is None or new_body is None:
            return False
        shown_words = self._data_words & list_words(current_body)
        lost_count = len(shown_words - list_words(new_body))
        return lost_count >= max(LOST_WORDS_MIN, len(shown_words) / 3)


class SessionMap:
    """The cookies that one clone has set in place of production's, so that a login there lasts too."""

    def __init__(self) -> None:
        self._pairs: dict[bytes, bytes] = {}

    def learn(self, production_headers: Iterable[bytes], clone_headers: Iterable[bytes]) -> None:
        """Pair the `Set-Cookie` headers of two responses to the same write."""
        clone_pairs = {pair.partition(b"=")[0]: pair for pair in map(_read_pair, clone_headers)}
        production_pairs = {pair.partition(b"=")[0]: pair for pair in map(_read_pair, production_headers)}
        added_pairs = [pair for name, pair in clone_pairs.items() if name not in production_pairs]
        for name, pair in production_pairs.items():
            # A token against forgery must stay equal to its copy in the form that production has served.
            if _FORGERY_COOKIE.search(name):
                continue
            if name in clone_pairs:
                self._pairs[pair] = clone_pairs[name]
            elif added_pairs:
                # The clone's release may have renamed the cookie.
                self._pairs.setdefault(pair, b"; ".join([pair, *added_pairs]))
        while len(self._pairs) > COOKIES_MAX:
            del self._pairs[next(iter(self._pairs))]

    def has_session(self, cookie_header: bytes) -> bool:
        """Return whether a `Cookie` header has a cookie in whose place the clone has set its own."""
        return any(pair.strip() in self._pairs for pair in cookie_header.split(b";"))

    def translate(self, cookie_header: bytes) -> bytes:
        """Return a `Cookie` header with the clone's values."""
        pairs = (pair.strip() for pair in cookie_header.split(b";"))
        return b"; ".join(self._pairs.get(pair, pair) for pair in pairs)


def _learn(known_words: set[bytes], words: set[bytes]) -> None:
    if len(known_words) < DATA_WORDS_MAX:
        known_words |= words


def _read_pair(set_cookie: bytes) -> bytes:
    return set_cookie.partition(b";")[0].strip()
