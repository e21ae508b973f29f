"""The redactor: known values in their spellings, credentials by their form, and hostile text."""

import json
import string
import time
from base64 import b64encode, encodebytes, urlsafe_b64encode
from collections.abc import Callable
from itertools import pairwise
from urllib.parse import quote, quote_plus

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.errors import quote_for_message
from swarmlet.model.redaction import HIDDEN, LineBuffer, Redactor, label_variables, redact
from tests.tiers import scaled

MARK = "Zq7Xk2Vw9Jm4"
SECRETS = st.text(st.characters(exclude_categories=("C", "Z")), max_size=80).map(lambda rest: f"{MARK}{rest}")
PIECES = (*"\n\r \"'\\/:@=&?$,é\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}", "://", "\x1b[1m", "\x1b]", "token", MARK)
AWKWARD_TEXTS = st.lists(st.sampled_from(PIECES), max_size=30).map("".join)
SPELLINGS: dict[str, Callable[[str], str]] = {
    "literal": str,
    "path": quote,
    "query": quote_plus,
    "strict": lambda secret: quote(secret, safe=""),
    "json": lambda secret: json.dumps(secret)[1:-1],
    "python": lambda secret: repr(secret)[1:-1],
    "compose": lambda secret: secret.replace("$", "$$"),
    "own error": lambda secret: quote_for_message(secret)[1:-1],
    "base64": lambda secret: b64encode(secret.encode()).decode(),
    "url-safe base64": lambda secret: urlsafe_b64encode(secret.encode()).decode(),
}


@settings(max_examples=scaled(500))
@given(SECRETS, st.sampled_from(sorted(SPELLINGS)))
def test_a_known_value_is_hidden_in_each_spelling(secret: str, spelling: str) -> None:
    assert Redactor([secret]).redact(f"got {SPELLINGS[spelling](secret)} there") == f"got {HIDDEN} there"


@settings(max_examples=scaled(300))
@given(SECRETS, st.binary(max_size=70), st.binary(max_size=5))
def test_a_known_value_is_hidden_within_longer_wrapped_base64(secret: str, before: bytes, after: bytes) -> None:
    encoded = encodebytes(before + secret.encode() + after).decode()

    remainder = Redactor([secret]).redact(encoded).replace(HIDDEN, "").replace("\n", "")

    neighbour_bits = 8 * (len(before) + len(after))
    assert len(remainder.rstrip("=")) <= neighbour_bits // 6 + 3


@settings(max_examples=scaled(500))
@given(AWKWARD_TEXTS, st.booleans())
def test_any_text_keeps_its_number_of_lines_and_loses_the_value(text: str, reads_settings: bool) -> None:
    redacted = Redactor([MARK], reads_settings=reads_settings).redact(text)

    assert redacted.count("\n") == text.count("\n") and MARK not in redacted


@settings(max_examples=scaled(300))
@given(SECRETS, st.lists(st.integers(0, 100), max_size=5))
def test_a_value_is_hidden_however_a_stream_is_cut(secret: str, cuts: list[int]) -> None:
    stream = f"first\nkey {secret}\nlast {secret}".encode()
    buffer = LineBuffer()
    lines = []

    for start, end in pairwise([0, *sorted(cuts), None]):
        lines += buffer.feed(stream[start:end])
    lines += buffer.finish()

    assert list(map(Redactor([secret]).redact, lines)) == ["first", f"key {HIDDEN}", f"last {HIDDEN}"]


@settings(max_examples=scaled(500))
@given(
    st.sampled_from(["https", "postgres", "redis", "git+https", "mongodb+srv", "ssh", "jdbc:mysql"]),
    st.sampled_from(["", "ada", "ada%40shop"]),
    st.text(string.ascii_letters + "@/?#%:+=!&;,'", max_size=8),
    st.sampled_from(["", ":5432/shop", "/a?b=c"]),
)
def test_a_password_in_any_url_is_hidden(scheme: str, user: str, middle: str, rest: str) -> None:
    password = f"{MARK}{middle.replace('://', '')}{MARK}"

    redacted = redact(f"can't open '{scheme}://{user}:{password}@db{rest}' now")

    assert MARK not in redacted and redacted.endswith(" now")


@pytest.mark.parametrize(
    ("text", "redacted"),
    [
        ("https://TOKEN@git.example/shop.git", "https://#@git.example/shop.git"),
        ("HTTPS://TOKEN:x-oauth-basic@git.example", "HTTPS://#:#@git.example"),
        ("https://TOKEN:@git.example", "https://#:@git.example"),
        ("nats://TOKEN@queue:4222", "nats://#@queue:4222"),
        ("redis://:pass@cache", "redis://:#@cache"),
        ("pg://ada:p@ss/w%40rd@db/shop", "pg://ada:#@db/shop"),
        ("pg://ada:12/ab@db", "pg://ada:#@db"),
        ("pg://ada:$ecret@db", "pg://ada:#@db"),
        ("pg://a:one@db1,pg://b:two@db2", "pg://a:#@db1,pg://b:#@db2"),
        (
            r'{"url":"https:\/\/KEY@sentry.example\/1","to":"a@b"}',
            r'{"url":"https:\/\/#@sentry.example\/1","to":"a@b"}',
        ),
        ("GET /a?page=2&private_token=abc&b=c", "GET /a?page=2&private_token=#&b=c"),
        ("https://s3.example/a?X-Amz-Signature=abc&key=def", "https://s3.example/a?X-Amz-Signature=#&key=#"),
        ("host=db password='two words' user=ada", "host=db password='#' user=ada"),
        ("Server=db;Pwd=a;b,c;User Id=ada", "Server=db;Pwd=#;User Id=ada"),
        ("ada:p:w@tcp(db:3306)/shop", "ada:#@tcp(db:3306)/shop"),
        ("jdbc:oracle:thin:ada/secret@db:1521", "jdbc:oracle:thin:ada/#@db:1521"),
        (r'"{\"password\":\"a b\",\"user\":\"ada\"}"', r'"{\"password\":\"#\",\"user\":\"ada\"}"'),
        ("Authorization: Basic YTpi", "Authorization: Basic #"),
        ("ada:$$2y$$05$$abc/def", "ada:#"),
        (f"/v1/access/credentials/swapi_{'0' * 64}/x", "/v1/access/credentials/#/x"),
    ],
)
def test_a_credential_is_found_by_its_form(text: str, redacted: str) -> None:
    assert Redactor(placeholder="#").redact(text) == redacted


@pytest.mark.parametrize(
    "text",
    [
        "git@git.example:team/shop.git",
        "ssh://git@git.example:2222/team/shop",
        "git+ssh://git@git.example/shop@v1",
        "sftp://backup@store.example//srv",
        f"registry.example:5000/shop:1@sha256:{'0' * 64}",
        f"docker-image://alpine:3@sha256:{'0' * 64}",
        "https://registry.example:8443/@scope/package",
        "https://[::1]:8443/a?to=ada@shop.example",
        "smtp://mail:587/?from=ada@shop.example",
        "see https://shop.example or write to ada@shop.example",
        "pg://ada:${DB_PASSWORD}@db password=${secret}",
        'FATAL: password authentication failed for user "ada"',
        "open /run/secrets/db_password: no such file",
        "bearer authentication has failed, token=undefined author=ada tokens=15",
    ],
)
def test_ordinary_text_is_kept(text: str) -> None:
    assert redact(text) == text


@pytest.mark.parametrize("value", ["$PW", "${PW}", "${PW:-}", "${PW:?set it}", "$$PW", "/run/secrets/db"])
@pytest.mark.parametrize("line", ["- DB_PASSWORD={}", "environment: [DB_PASSWORD={}]", "DB_PASSWORD: {}"])
def test_settings_that_only_refer_to_a_credential_are_kept(line: str, value: str) -> None:
    text = line.format(value)

    assert Redactor(reads_settings=True).redact(text) == text


def test_each_line_and_each_password_within_a_known_value_is_hidden() -> None:
    redactor = Redactor(["first line\r\nsecond line", "host=db password=hunter2", f"https://{MARK}@a", "pg://shop@db"])

    assert redactor.redact(f"web | second line\nhunter2 {MARK} shop") == f"web | {HIDDEN}\n{HIDDEN} {HIDDEN} shop"


def test_a_value_that_a_line_break_splits_is_hidden() -> None:
    assert Redactor([MARK]).redact(f"a {MARK[:5]}\n{MARK[5:]} b") == f"a {HIDDEN}\n{HIDDEN} b"


def test_a_redactor_says_when_it_has_too_many_values() -> None:
    passwords = " ".join(f"token=word{number}" for number in range(10))

    assert Redactor([passwords], values_max=11).is_complete
    assert not Redactor([passwords], values_max=10).is_complete


def test_ordinary_values_are_secret_only_under_a_name_that_says_so() -> None:
    variables = {"HOST": "database", "PORT": "5432", "SIM_PIN": "1234", "URL": "http://db/shop"}

    assert label_variables(variables.items()) == {"1234": "${SIM_PIN}", "http://db/shop": "${URL}"}


@pytest.mark.parametrize(
    "part",
    [
        *("a", "$", "$2", "@", "\n", "\x1b[", "\x1b]", "a=", "a: ", "--a ", "-eyJ", "swapi_", "bearer ", "?key="),
        *("://", "://a:", "://a@", ":\\/", '://"', "@tcp(", "a:b@tcp(", "jdbc:oracle:a:b/", "authorization: "),
        *("token=", 'token="', "token='", "token=;", "token=/run/secrets/", 'token: "', "token=${a:?", "token=$a]"),
    ],
)
def test_hostile_text_takes_linear_time(part: str) -> None:
    redactor = Redactor(["aaaab", "aaaa"], reads_settings=True, quoted_in_part=["a" * 20])

    def measure_s(size_chars: int) -> float:
        text = f"token=${{a:? x://{part * (size_chars // len(part))}!@ {part * (size_chars // len(part))}"
        began_s = time.thread_time()
        redactor.redact(text)
        return time.thread_time() - began_s

    short_s = min(measure_s(1000) for _ in range(3))
    # Quadratic time would take 256 times as long.
    assert any(measure_s(16_000) < 64 * short_s for _ in range(3))
