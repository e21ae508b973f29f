"""Tests for path normalization and for rule matching, which must not depend on the order of rules."""

from random import Random

import pytest

from swarmlet.dataplane.ingress.active_rule import ActiveRule
from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.matching import RuleIndex
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.ingress.targets import (
    list_partial_readings,
    normalize_path,
    parse_request_target,
    strip_path_prefix,
)

RULES = [
    Rule("a.org", "/", None),
    Rule("a.org", "/x", None),
    Rule("a.org", "/x/y", None),
    Rule("a.org", "/x/z", None, is_exact=True),
    Rule("*.a.org", "/", None),
    Rule("*", "/w", None),
    Rule("b.org", "/api/", None),
    Rule("b.org", "/caf%C3%A9", None),
]


@pytest.mark.parametrize(
    ("host", "path", "place"),
    [
        ("a.org", "/", "a.org/"),
        ("a.org", "/xx", "a.org/"),
        ("a.org", "/x", "a.org/x"),
        ("a.org", "/x/", "a.org/x"),
        ("a.org", "/x/y/z/1/2/3", "a.org/x/y"),
        ("a.org", "/x/z", "a.org/x/z"),
        ("a.org", "/x/z/", "a.org/x"),
        ("a.org", "/w", "a.org/"),
        ("a.org", "*", "a.org/"),
        ("www.a.org", "/w", "*.a.org/"),
        ("old.www.a.org", "/", None),
        ("old.www.a.org", "/w/1", "*/w"),
        ("b.org", "/api", "b.org/api/"),
        ("b.org", "/api/1", "b.org/api/"),
        ("b.org", "/apis", None),
        ("b.org", "/w/1", "*/w"),
        ("b.org", "/café/1", "b.org/caf%C3%A9"),
        ("", "/w", "*/w"),
    ],
)
def test_most_specific_rule_wins(host: str, path: str, place: str | None) -> None:
    for seed in range(5):
        rules = Random(seed).sample(RULES, len(RULES))
        found = RuleIndex([ActiveRule(rule, (), StackBudgets()) for rule in rules]).find(host.encode(), path.encode())
        assert (found.name if found else None) == place


@pytest.mark.parametrize(
    ("path", "means"),
    [
        (b"/a%2fb", b"/a/b"),
        (b"//a//b/", b"/a/b/"),
        (b"/a\\b", b"/a/b"),
        (b"/a;v=1/b;c", b"/a/b"),
        (b"/a/./b/.", b"/a/b/"),
        (b"/.well-known/x", b"/.well-known/x"),
        (b"/a/..b", b"/a/..b"),
        (b"/caf%C3%A9", "/café".encode()),
    ],
)
def test_paths_are_normalized_like_the_most_lenient_backend(path: bytes, means: bytes) -> None:
    assert normalize_path(path) == means


@pytest.mark.parametrize(
    "path", [b"/a/../b", b"/a/..", b"/a/%2e%2E/b", b"/a%2f..%2fb", b"/a/..;v=1/b", b"/a\\..\\b", b"/a/..%5cb"]
)
def test_path_with_dot_dot_segments_is_refused(path: bytes) -> None:
    """PHP reads `/admin/a.php/..;/..` as `/admin/a.php`, while Java reads it as `/`."""
    with pytest.raises(IngressGeneratedResponse, match="ambiguous"):
        normalize_path(path)


@pytest.mark.parametrize("path", [b"/a;b/c%2Fd/e%5Cf/./g//h", b"/a;b/c%2Fd//e" + b"f" * 16_000], ids=["short", "long"])
def test_path_with_too_many_readings_is_refused(path: bytes) -> None:
    with pytest.raises(IngressGeneratedResponse, match="too many ways"):
        list_partial_readings(path)


def test_prefix_stripping_preserves_the_encoding_of_the_rest() -> None:
    assert strip_path_prefix(b"/api/a%2Fb//c", b"/api") == b"/a%2Fb//c"
    assert strip_path_prefix(b"/api", b"/api") == b"/"
    assert strip_path_prefix(b"/%61pi/a%20b", b"/api") == b"/a%20b"
    assert strip_path_prefix(b"/caf%c3%a9/a", b"/caf%C3%A9") == b"/a"
    assert strip_path_prefix(b"/api//other.org/a", b"/api") == b"/other.org/a"


@pytest.mark.parametrize("path", [b"//x/admin", b"///x/admin", b"/\\x/admin"])
def test_leading_slashes_are_collapsed_so_the_path_cannot_name_a_host(path: bytes) -> None:
    """`new URL("//x/admin", "http://shop.example.org").pathname` is `/admin`."""
    assert parse_request_target(b"GET", path + b"?a=//b", b"shop.example.org") == (
        b"shop.example.org",
        b"/x/admin",
        b"?a=//b",
    )
