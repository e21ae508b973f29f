"""Keep a stack's `RequestRecord`, and find the requests that fail or are slow more often than they used to.

Each shape has a CUSUM test (Page, 1954) for each symptom, against its own usual rate. Its threshold rises with the
logarithm of the traffic, so three errors convince on a quiet site, and chance does not on a busy one.

Errors are not independent, though: a short outage elsewhere fails every request. So time decides too. A shape that has
never worked under a release must fail in two bursts, and one that has worked must go on failing for `LASTING_S`.
"""

from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import zip_longest
from math import log

from swarmlet.dataplane.ingress.outcome_counter import LATENCY_BOUNDS_S, ShapeOutcomes
from swarmlet.model.probation import Episode, Regression, RequestRecord, Responses, ShapeRecord, Symptom

SHAPES_MAX = 200
USUAL_COUNT_MAX = 20_000
"""Beyond this, a shape's usual counts are halved, so that the recent past outweighs the distant one."""
RATES_MIN = {Symptom.ERRORS: 0.01, Symptom.SLOWNESS: 0.02, Symptom.REFUSALS: 0.05}
"""The usual rate of each symptom is never taken to be lower. People mistype passwords."""
RATE_MAX = 0.9
PRIOR_COUNT = 10
"""The weight of the whole stack's error rate in that of one shape, in requests."""
ODDS_PER_REQUEST = 500
QUIET_REQUEST_COUNT = 20
SCORE_MARGIN = 4.0
"""How far a score may exceed its threshold. The limit lets an episode end soon after its cause."""
TIMED_COUNT_MIN = 3
SLOW_BUCKET_STEP = 3
"""A slow response is at least this many buckets above the usual ones, so it takes over four times as long, and 1 s."""
REFUSED_S = 60.0
SLOW_S = 2700.0
"""Caches are cold after a start, and a backup slows a small host down. A trial finds slowness sooner."""
LASTING_S = 600.0
OCCASIONS_MIN = 8
"""A shape that still works at times must fail on this many occasions. A user's repeated attempts are one."""
BURST_S = 60.0
ALERT_AFTER_S = 120.0
ALERT_KEPT_S = 86_400.0
"""How long errors are alerted if no further request shows whether they go on."""


def begin_period(record: RequestRecord, deployment: int, now: float, *, is_undoing: bool = False) -> RequestRecord:
    """Return a record in which the recent responses have become usual. A failure that goes on never does.

    Args:
        is_undoing: Whether `deployment` has undone the one that gave those responses, which are then forgotten.
    """
    is_same_deployment = deployment == record.deployment
    threshold = _find_threshold(record)
    shapes = {}
    for key, shape in record.shapes.items():
        symptoms = {episode.symptom for episode in shape.episodes if episode.score >= threshold / 2}
        usual = shape.usual
        if Symptom.SLOWNESS in symptoms and not is_undoing:
            usual = usual.model_copy(update={"latencies": ()})
        if not is_undoing:
            usual = _add(usual, Responses(latencies=shape.recent.latencies) if symptoms else shape.recent)
        if usual.successes:
            shapes[key] = ShapeRecord(
                usual=_fade(usual),
                episodes=shape.episodes if is_same_deployment else (),
                is_write=shape.is_write,
                was_failing=not is_undoing and (shape.was_failing or bool(symptoms - {Symptom.SLOWNESS})),
            )
    outage = record.outage if is_same_deployment else None
    return RequestRecord(stack=record.stack, deployment=deployment, since=now, shapes=shapes, outage=outage)


def add_outcomes(record: RequestRecord, outcomes: Iterable[ShapeOutcomes], now: float) -> RequestRecord:
    """Return a record with the outcomes of the latest requests."""
    shapes = dict(record.shapes)
    threshold = _find_threshold(record)
    stack_error_rate = _find_error_rate(record)
    outage = record.outage
    for outcome in outcomes:
        key = _identify(outcome)
        responses = Responses(latencies=_trim(outcome.latencies), errors=outcome.errors, refusals=outcome.refusals)
        if key not in shapes and not responses.successes:
            # Only scanners ask for most such paths, and some applications answer them with errors.
            outage = _advance(outage, Symptom.ERRORS, outcome, 0, outcome.errors, 0.0, threshold, now)
            continue
        shape = shapes.get(key) or ShapeRecord(is_write=not outcome.request.startswith("GET "))
        shapes[key] = _add_to_shape(shape, responses, outcome, stack_error_rate, threshold, now)

    has_succeeded = any(shape.recent.successes for shape in shapes.values())
    return record.model_copy(update={"shapes": _evict(shapes), "outage": None if has_succeeded else outage})


def add_usual_outcomes(record: RequestRecord, outcomes: Iterable[ShapeOutcomes]) -> RequestRecord:
    """Return a record that has learned which shapes work, from requests that prove nothing of any one deployment."""
    shapes = dict(record.shapes)
    for outcome in outcomes:
        key = _identify(outcome)
        if any(outcome.latencies):
            shape = shapes.get(key) or ShapeRecord(is_write=not outcome.request.startswith("GET "))
            usual = _add(shape.usual, Responses(latencies=_trim(outcome.latencies)))
            shapes[key] = shape.model_copy(update={"usual": usual})
    return record.model_copy(update={"shapes": _evict(shapes)})


def forget_episodes(record: RequestRecord, since: float) -> RequestRecord:
    """Return a record without the episodes that began after a time, since something else explains them."""
    shapes = dict(record.shapes)
    for key, shape in record.shapes.items():
        if shape.episodes:
            earlier = tuple(episode for episode in shape.episodes if episode.began_at < since)
            shapes[key] = shape.model_copy(update={"episodes": earlier})
    outage = record.outage if record.outage and record.outage.began_at < since else None
    return record.model_copy(update={"shapes": shapes, "outage": outage})


def count_requests(record: RequestRecord) -> int:
    """Count the recent responses."""
    return sum(shape.recent.successes + shape.recent.errors + shape.recent.refusals for shape in record.shapes.values())


def has_episodes(record: RequestRecord) -> bool:
    """Return whether any shape shows a symptom, however weakly."""
    return record.outage is not None or any(shape.episodes for shape in record.shapes.values())


def is_in_doubt(record: RequestRecord, symptom: Symptom, now: float) -> bool:
    """Return whether some shape has strong signs of a symptom, and has not been seen to recover."""
    threshold = _find_threshold(record)
    for _, episode in _list_episodes(record, threshold / 2):
        if episode.symptom is symptom and (episode.is_ongoing or now - episode.last_at < LASTING_S):
            return True
    return False


def find_regression(record: RequestRecord) -> Regression | None:
    """Return the strongest evidence that the record's deployment answers worse than the ones before."""
    threshold = _find_threshold(record)
    guilty_episodes = []
    for shape, episode in _list_episodes(record, threshold):
        is_comparable = shape.usual.successes > 0 and not shape.was_failing
        if is_comparable and episode.is_ongoing and _has_lasted(record, shape, episode, threshold):
            guilty_episodes.append(episode)
    if not guilty_episodes:
        return None
    worst = max(guilty_episodes, key=lambda episode: (episode.symptom is Symptom.ERRORS, episode.bad_count))
    summary = f"{describe_episode(worst)}, unlike before."
    if other_count := len({(episode.service, episode.request) for episode in guilty_episodes}) - 1:
        summary += f" So do {other_count} more paths." if other_count > 1 else " So does one more path."
    return Regression(symptom=worst.symptom, at=worst.began_at, summary=summary, service=worst.service)


def find_alert(record: RequestRecord, now: float) -> Episode | None:
    """Return the worst episode of errors that is worth an alert, whether or not a deployment is to blame."""
    threshold = _find_threshold(record)
    episodes = [episode for _, episode in _list_episodes(record, threshold) if episode.symptom is Symptom.ERRORS]
    if record.outage is not None and record.outage.score >= threshold:
        episodes.append(record.outage)
    due_episodes = []
    for episode in episodes:
        if episode.is_ongoing and episode.began_at + ALERT_AFTER_S <= now < episode.last_at + ALERT_KEPT_S:
            due_episodes.append(episode)
    return max(due_episodes, key=lambda episode: episode.bad_count, default=None)


def describe_episode(episode: Episode) -> str:
    """Describe an episode as a clause."""
    share = f"{episode.bad_count:,} of {episode.bad_count + episode.good_count:,} requests"
    phrases = {
        Symptom.ERRORS: f"has answered {share} for {episode.request} with a server error",
        Symptom.REFUSALS: f"has refused {share} for {episode.request}",
        Symptom.SLOWNESS: f"has taken over four times as long for {share} for {episode.request}",
    }
    return f"{episode.service} {phrases[episode.symptom]}"


def _has_lasted(record: RequestRecord, shape: ShapeRecord, episode: Episode, threshold: float) -> bool:
    """Return whether an episode is too long, or began too early, to be a passing disturbance."""
    span_s = episode.last_at - episode.began_at
    good_count, bad_count = _split(shape, shape.recent, episode.symptom)
    if episode.symptom is Symptom.SLOWNESS:
        # A busy host slows down what was fast before. A release is slow from the start.
        return bad_count >= 3 * good_count and span_s >= SLOW_S
    if episode.symptom is Symptom.REFUSALS:
        # A page that was loaded before the release may send what the new one rightly refuses.
        has_written = any(other.is_write and other.recent.successes for other in record.shapes.values())
        has_outlasted_pages = not good_count and span_s >= LASTING_S and episode.occasion_count >= OCCASIONS_MIN
        return has_outlasted_pages or (not has_written and span_s >= REFUSED_S)

    if span_s >= LASTING_S and (not episode.good_count or episode.occasion_count >= OCCASIONS_MIN):
        return True
    may_be_starting = not episode.has_own_errors and episode.began_at < record.since + LASTING_S
    strong_episodes = _list_episodes(record, threshold / 2)
    is_outage = any(other.recent.successes and its.symptom is Symptom.ERRORS for other, its in strong_episodes)
    # One user may repeat a request that has always failed. `find_alert` does not wait for another.
    may_be_old_fault = episode.occasion_count == 1
    return not good_count and not (may_be_starting or is_outage or may_be_old_fault)


def _add_to_shape(
    shape: ShapeRecord, responses: Responses, outcome: ShapeOutcomes, stack_error_rate: float, limit: float, now: float
) -> ShapeRecord:
    earlier_episodes = {episode.symptom: episode for episode in shape.episodes}
    episodes = []
    for symptom in RATES_MIN:
        good_count, bad_count = _split(shape, responses, symptom)
        usual_good_count, usual_bad_count = _split(shape, shape.usual, symptom)
        prior_count = PRIOR_COUNT * stack_error_rate if symptom is Symptom.ERRORS else 0.0
        rate = (usual_bad_count + prior_count) / (usual_good_count + usual_bad_count + PRIOR_COUNT)
        earlier = earlier_episodes.get(symptom)
        if episode := _advance(earlier, symptom, outcome, good_count, bad_count, rate, limit, now):
            episodes.append(episode)
    was_failing = shape.was_failing and (bool(episodes) or not responses.successes)
    recent = _add(shape.recent, responses)
    return shape.model_copy(update={"recent": recent, "episodes": tuple(episodes), "was_failing": was_failing})


def _advance(
    episode: Episode | None,
    symptom: Symptom,
    outcome: ShapeOutcomes,
    good_count: int,
    bad_count: int,
    usual_rate: float,
    threshold: float,
    now: float,
) -> Episode | None:
    """Return an episode after some more responses, or None if they give no reason for one."""
    if not bad_count and (episode is None or not good_count):
        return episode
    # The test weighs the usual rate against one that is halfway from there to certain failure.
    usual_rate = min(max(usual_rate, RATES_MIN[symptom]), RATE_MAX)
    broken_rate = (1 + usual_rate) / 2
    evidence = bad_count * log(broken_rate / usual_rate) + good_count * log((1 - broken_rate) / (1 - usual_rate))
    score = min(evidence + (episode.score if episode else 0.0), threshold + SCORE_MARGIN)
    if score <= 0:
        return None

    if episode is None:
        episode = Episode(symptom=symptom, service=outcome.service, request=outcome.request, began_at=now, last_at=now)
    is_new_occasion = bad_count > 0 and now >= episode.occasion_at + BURST_S
    fields = {
        "score": score,
        "occasion_at": now if is_new_occasion else episode.occasion_at,
        "occasion_count": episode.occasion_count + is_new_occasion,
        "last_at": now if bad_count else episode.last_at,
        "bad_count": episode.bad_count + bad_count,
        "good_count": episode.good_count + good_count,
        "is_ongoing": bad_count > 0,
        "has_own_errors": episode.has_own_errors or outcome.errors > outcome.gateway_errors,
    }
    return episode.model_copy(update=fields)


def _split(shape: ShapeRecord, responses: Responses, symptom: Symptom) -> tuple[int, int]:
    """Count the responses without a symptom, and those with it."""
    if symptom is Symptom.ERRORS:
        return responses.successes, responses.errors
    if symptom is Symptom.REFUSALS:
        return responses.successes, responses.refusals
    first_slow_bucket = _find_usual_bucket(shape.usual) + SLOW_BUCKET_STEP
    return sum(responses.latencies[:first_slow_bucket]), sum(responses.latencies[first_slow_bucket:])


def _find_usual_bucket(usual: Responses) -> int:
    """Return the bucket of the 90th percentile, or the last one if too few responses were timed."""
    if usual.successes >= TIMED_COUNT_MIN:
        for bucket in range(len(usual.latencies)):
            if sum(usual.latencies[: bucket + 1]) >= 0.9 * usual.successes:
                return bucket
    return len(LATENCY_BOUNDS_S)


def _find_threshold(record: RequestRecord) -> float:
    return log(ODDS_PER_REQUEST * (count_requests(record) + QUIET_REQUEST_COUNT))


def _find_error_rate(record: RequestRecord) -> float:
    error_count = sum(shape.usual.errors for shape in record.shapes.values())
    success_count = sum(shape.usual.successes for shape in record.shapes.values())
    return error_count / (error_count + success_count + PRIOR_COUNT)


def _list_episodes(record: RequestRecord, score_min: float) -> Iterator[tuple[ShapeRecord, Episode]]:
    for shape in record.shapes.values():
        yield from ((shape, episode) for episode in shape.episodes if episode.score >= score_min)


def _evict(shapes: Mapping[str, ShapeRecord]) -> dict[str, ShapeRecord]:
    """Keep `SHAPES_MAX` shapes. A crawler's pages go first, since a rare login matters more."""

    def rank(key: str) -> tuple[bool, float]:
        shape = shapes[key]
        success_count = shape.usual.successes + shape.recent.successes
        return bool(shape.episodes), success_count * (PRIOR_COUNT if shape.is_write else 1)

    if len(shapes) <= SHAPES_MAX:
        return dict(shapes)
    # Among equals the newest stay, or a full record would never learn another shape.
    return {key: shapes[key] for key in sorted(shapes, key=rank)[-SHAPES_MAX:]}


def _identify(outcome: ShapeOutcomes) -> str:
    return sha256(f"{outcome.service} {outcome.request}".encode()).hexdigest()[:10]


def _add(first: Responses, second: Responses) -> Responses:
    latencies = tuple(map(sum, zip_longest(first.latencies, second.latencies, fillvalue=0)))
    return Responses(
        latencies=latencies, errors=first.errors + second.errors, refusals=first.refusals + second.refusals
    )


def _fade(usual: Responses) -> Responses:
    if usual.successes <= USUAL_COUNT_MAX:
        return usual
    latencies = tuple(count // 2 for count in usual.latencies)
    return Responses(latencies=latencies, errors=usual.errors // 2, refusals=usual.refusals // 2)


def _trim(latencies: tuple[int, ...]) -> tuple[int, ...]:
    """Drop the empty buckets at the end, which most shapes have."""
    length = max((bucket + 1 for bucket, count in enumerate(latencies) if count), default=0)
    return latencies[:length]
