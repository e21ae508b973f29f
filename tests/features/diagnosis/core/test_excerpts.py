"""Shortening a long line keeps the sentence that matters, wherever it is."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.features.diagnosis.core.excerpts import shorten
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.model.evidence import TEXT_CHARS_MAX

REASON = "the coupon table has version 7 and this release needs 8"
IDS = {f"key{number}": f"{number * 7919:032x}" for number in range(40)}
HEADERS = {f"x-{letter}-{other}": "text/html" for letter in "abcdef" for other in "ghijk"}
FRAMES = "".join(f"\n    at step{number} (/app/a.js:{number}:2)" for number in range(60))
COLUMNS = ", ".join(f"orders.column_{number}" for number in range(150))
FIELDS = " ".join(f"{key}={value}" for key, value in IDS.items())
LINES = {
    "JSON message": json.dumps({"request": IDS, "level": "info", "msg": REASON, "headers": HEADERS}),
    "JSON error": json.dumps({"request": HEADERS, "err": {"message": REASON, "stack": FRAMES}, "msg": "errored"}),
    "escaped trace": json.dumps({"request": IDS, "stack": f"Error: wrapped{FRAMES}\nCaused by: {REASON}{FRAMES}"}),
    "key=value": f'level=error {FIELDS} error="{REASON}" {FIELDS}',
    "statement": f"ERROR SELECT {COLUMNS} stopped: {REASON}, parameters: {list(range(200))}",
    "sentences": f"{'Step 1 took 3 ms. ' * 40}{REASON}. {'See page 4 of 9. ' * 40}",
}


@pytest.mark.parametrize("line", LINES.values(), ids=LINES)
def test_the_reason_survives_the_node_and_the_quote(line: str) -> None:
    assert REASON in quote(shorten(line, TEXT_CHARS_MAX))


@given(st.lists(st.sampled_from(["not ", "a=1 ", ". ", ", ", "x" * 90, "\\n", '"k":', " "]), max_size=120))
def test_the_limit_is_kept_and_a_short_text_is_unchanged(pieces: list[str]) -> None:
    text = "".join(pieces)

    excerpt = shorten(text, 100)

    assert len(excerpt) <= 100
    assert excerpt == text or len(text) > 100
