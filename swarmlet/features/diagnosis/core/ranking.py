"""Ranks a program's messages by how well they explain failures. Timing counts most, so wording need not be known.

A message *coincides* with failures to the degree that each of its lines has a failure nearby (precision), and each
failure has such a line nearby (recall). A message is *background* if it is also printed while nothing fails, or has
recurred since before its task got requests.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from typing import NamedTuple

from swarmlet.features.diagnosis.core.output import LineGroup, group_lines
from swarmlet.model.evidence import OutputLine

NEAR_S = 3.0
"""A line that is further from every failure has nothing to do with them."""
HALF_CLOSENESS_S = 0.25
"""A line at this distance from a failure counts half. Programs log a request's error within milliseconds."""
BACKGROUND_LINES_MIN = 2
BACKGROUND_SHARE_MIN = 0.1
# The points that make up a message's relevance. A message that accompanies every failure outranks any other error.
COINCIDENCE_POINTS = 6
SEVERITY_POINTS = 2
"""For each level of severity."""
NOVELTY_POINTS = 2
TRACE_POINTS = 1
BACKGROUND_POINTS = -4
REQUEST_POINTS = -3
"""A request's own log line coincides with its failure by definition, and rarely says why it failed."""


class Failure(NamedTuple):
    """Failures that occurred at unknown times within a period. Times are Unix times on the cluster's clock."""

    start: float
    end: float
    total: int = 1


class FailureRecord(NamedTuple):
    """The failures from one source, oldest first, and the period in which that source would have seen any."""

    failures: tuple[Failure, ...] = ()
    known_since: float = 0.0
    known_until: float = math.inf

    @property
    def total(self) -> int:
        """The number of failures."""
        return sum(failure.total for failure in self.failures)


class RankedMessage(NamedTuple):
    """A log message, rated by its relevance to failures."""

    group: LineGroup
    relevance: float
    coincidence: float
    """From 0 to 1: the product of precision and recall."""
    matched_failures: int
    """The number of failures that have a line of this message nearby."""
    is_background: bool


def rank_messages(
    lines: Sequence[OutputLine],
    record: FailureRecord,
    healthy_output: Collection[str] | None,
    clock_ahead_s: float,
    ready_at: float,
) -> list[RankedMessage]:
    """Return the notable messages among `lines`, the most relevant first, and of equal ones the latest first.

    Args:
        healthy_output: The normalized lines of the last healthy revision, if they are known.
        clock_ahead_s: How far the clock that stamped the lines is ahead of the cluster's.
        ready_at: When the program began to get requests, by that clock. 0 if the failures are not those of requests.
    """
    # Only a log's end is read, so the failures before its first line cannot have any line nearby.
    log_start = min((line.at for line in lines), default=0) - clock_ahead_s
    covered_failures = [failure for failure in record.failures if failure.end >= log_start]
    ranked = []
    for group in group_lines(lines, healthy_output):
        times = [at - clock_ahead_s for at in group.times]
        message = _rate_message(group, times, record, covered_failures, ready_at - clock_ahead_s)
        recurs_with_failures = len(times) > 1 and message.matched_failures >= min(2, max(record.total, 1))
        if group.severity or group.is_new or (recurs_with_failures and not message.is_background):
            ranked.append(message)
    return sorted(ranked, key=lambda message: -message.relevance)


def _rate_message(
    group: LineGroup,
    times: Sequence[float],
    record: FailureRecord,
    covered_failures: Sequence[Failure],
    ready_at: float,
) -> RankedMessage:
    """Rate a message that was printed at `times`."""
    is_timer = len(times) > BACKGROUND_LINES_MIN and min(times) < ready_at
    times = sorted(at for at in times if at >= ready_at)

    # Precision: how close each line is to a failure. A line says nothing if a failure beside it would have gone unseen.
    closenesses = []
    for at in times:
        closeness = measure_closeness(at, record.failures)
        if closeness or record.known_since <= at <= record.known_until:
            closenesses.append(closeness)
    precision = sum(closenesses) / max(len(closenesses), 1)

    # Recall: the share of failures with a line nearby. One line cannot account for several failures.
    matched_failures = 0
    for failure in covered_failures:
        nearby_count = bisect_right(times, failure.end + NEAR_S) - bisect_left(times, failure.start - NEAR_S)
        matched_failures += min(nearby_count, failure.total)
    matched_failures = min(matched_failures, len(times))
    recall = matched_failures / max(sum(failure.total for failure in covered_failures), 1)

    is_often_unrelated = closenesses.count(0.0) >= max(BACKGROUND_LINES_MIN, BACKGROUND_SHARE_MIN * len(closenesses))
    is_background = bool(record.failures) and (is_often_unrelated or is_timer)
    coincidence = precision * recall
    relevance = COINCIDENCE_POINTS * coincidence + SEVERITY_POINTS * group.severity
    relevance += NOVELTY_POINTS * group.is_new + TRACE_POINTS * group.has_trace
    relevance += BACKGROUND_POINTS * is_background + REQUEST_POINTS * group.is_request
    return RankedMessage(group, round(relevance, 1), coincidence, matched_failures, is_background)


def measure_closeness(at: float, failures: Sequence[Failure]) -> float:
    """Return 1 for a line during a failure, less for a line near one, and 0 for any other."""
    next_index = bisect_right(failures, at, key=lambda failure: failure.start)
    neighbours = failures[max(next_index - 1, 0) : next_index + 1]
    distance_s = min((max(failure.start - at, at - failure.end, 0) for failure in neighbours), default=math.inf)
    return HALF_CLOSENESS_S / (HALF_CLOSENESS_S + distance_s) if distance_s <= NEAR_S else 0.0
