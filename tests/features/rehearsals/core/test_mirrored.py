"""The comparison of two clones' answers to live requests."""

import pytest

from swarmlet.features.rehearsals.core.comparison import Measurement
from swarmlet.features.rehearsals.core.mirrored import Answer, MirrorComparison, SessionMap

PAGE = Answer(200, 0.1, b"<h1>Vault</h1> apple banana cherry")


def list_changes(*pairs: tuple[Answer, Answer], is_final: bool = True) -> list[str]:
    comparison = MirrorComparison(Measurement(0, {}))
    comparison.note_write(b"first=apple&second=banana%20cherry")
    for current, new in pairs:
        comparison.compare("GET /vault", current, new)
    return [finding.change for finding in comparison.list_findings(is_final=is_final)]


@pytest.mark.parametrize(
    ("new", "change"),
    [
        (Answer(500, 0.1), "ends with a server error"),
        (Answer(0, 30), "ends with a server error"),
        (Answer(403, 0.1), "is refused"),
        (Answer(302, 0.1, b"", "/users/sign_in", is_logged_in=True), "is refused"),
        (Answer(200, 0.1, b"<h1>Vault</h1> (cannot be decrypted)"), "no longer shows the stored data"),
        (PAGE._replace(took_s=1.5), "takes over 5 times as long"),
    ],
)
def test_a_worse_answer_is_a_finding_that_quotes_nothing(new: Answer, change: str) -> None:
    assert list_changes(*[(PAGE, new)] * 3) == [f"{change} (3 of 3 live requests)"]


@pytest.mark.parametrize(
    ("current", "new"),
    [
        (PAGE, Answer(200, 0.1, b"<main>Your secrets</main> cherry, banana and apple")),
        (PAGE, Answer(404, 0.1)),
        (PAGE, Answer(301, 0.1, b"", "/app/vault?from=login", is_logged_in=True)),
        (PAGE, Answer(302, 0.1, b"", "/login")),
        (PAGE, Answer(200, 0.1, None)),
        (PAGE._replace(took_s=1.0), PAGE._replace(took_s=3.0)),
        (Answer(500, 0.1), Answer(500, 0.1)),
    ],
    ids=["redesign", "dropped", "moved", "old session", "too long", "busy host", "old fault"],
)
def test_an_ordinary_difference_is_none(current: Answer, new: Answer) -> None:
    assert list_changes(*[(current, new)] * 10) == []


def test_a_single_error_counts_only_if_the_path_has_not_worked_by_the_end() -> None:
    failure = (PAGE, Answer(500, 0.1))

    assert not list_changes(failure, is_final=False)
    assert not list_changes(failure, (PAGE, PAGE))
    assert list_changes(failure)


@pytest.mark.parametrize(
    ("guest_count", "is_repeated", "is_found"), [(20, True, True), (20, False, False), (99, True, False)]
)
def test_a_page_that_is_slow_for_members_alone_is_a_finding(
    guest_count: int, is_repeated: bool, is_found: bool
) -> None:
    comparison = MirrorComparison(Measurement(0, {}))
    slow = PAGE._replace(took_s=12)
    for _ in range(guest_count):
        comparison.compare("GET /", PAGE, PAGE)
    for _ in range(3):
        comparison.compare("GET /", PAGE, slow)
        comparison.compare("GET /", PAGE, slow if is_repeated else PAGE, is_repeat=True)

    assert bool(list(comparison.list_findings(is_final=False))) == is_found


def test_only_the_writes_that_were_compared_count_as_tried() -> None:
    comparison = MirrorComparison(Measurement(0, {}))
    for label in ("POST /form", "POST /login"):
        comparison.note_untried_write(label)
    for label in ("GET /vault", "POST /login"):
        comparison.compare(label, PAGE, PAGE)

    assert (comparison.request_count, comparison.write_count) == (2, 1)
    assert comparison.list_untried_writes() == ["POST /form"]


def test_a_login_lasts_on_a_clone_and_keeps_its_token_against_forgery() -> None:
    sessions = SessionMap()

    sessions.learn([b"id=live; HttpOnly", b"csrftoken=live"], [b"csrftoken=clone", b"id=clone; HttpOnly"])

    assert sessions.translate(b"theme=dark; id=live;csrftoken=live") == b"theme=dark; id=clone; csrftoken=live"
    assert sessions.translate(b"id=other") == b"id=other"
    assert sessions.has_session(b"theme=dark; id=live") and not sessions.has_session(b"id=other; csrftoken=live")
