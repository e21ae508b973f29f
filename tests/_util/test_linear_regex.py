"""Tests for substitution with untrusted regular expressions."""

import pytest

from swarmlet._util.linear_regex import Substitution


@pytest.mark.parametrize(
    ("pattern", "replacement", "text", "result"),
    [
        ("a(x*)b", "${1}W", b"-ab-axxb-", b"-W-xxW-"),
        ("a(x*)b", "$1W", b"-ab-axxb-", b"---"),
        ("a(?P<n>x*)(y)?b", "$n$2$$$9$", b"axb", b"x$$"),
        ("(.*)", "/p$1", b"/a", b"/p/a"),
        ("^", "/p", b"/a", b"/p/a"),
        ("x*", "-", b"axb", b"-a-b-"),
        ("(a+)+$", "", b"a" * 10_000 + b"!", None),
    ],
    ids=range(7),
)
def test_substitution_behaves_as_in_go(pattern: str, replacement: str, text: bytes, result: bytes | None) -> None:
    assert Substitution(pattern, replacement).apply(text) == result


@pytest.mark.parametrize("pattern", ["(", r"(a)\1", "(?=a)", ".{900}", "(a)" * 21, "a" * 1_001], ids=range(6))
def test_invalid_or_large_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        Substitution(pattern, "")


@pytest.mark.parametrize(("pattern", "replacement"), [("a", "b"), (".+", "$0" * 400)], ids=["matches", "size"])
def test_output_is_bounded(pattern: str, replacement: str) -> None:
    with pytest.raises(ValueError, match="too often"):
        Substitution(pattern, replacement).apply(b"a" * 100)
