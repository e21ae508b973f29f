"""Which rule a request is for, whatever the order in which rules are told."""

from random import Random

import pytest

from swarmlet.network.ingress.active_rule import ActiveRule
from swarmlet.network.ingress.matching import RuleIndex
from swarmlet.network.ingress.replies import LocalReply
from swarmlet.network.ingress.rules import Rule
from swarmlet.network.ingress.targets import normalize_path, parse_request_target, strip_path_prefix

RULES = [
    Rule("a.org", "/", ()),
    Rule("a.org", "/x", ()),
    Rule("a.org", "/x/y", ()),
    Rule("a.org", "/x/z", (), is_exact=True),
    Rule("*.a.org", "/", ()),
    Rule("*", "/w", ()),
    Rule("b.org", "/api/", ()),
    Rule("b.org", "/caf%C3%A9", ()),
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
def test_the_most_exact_rule_wins(host: str, path: str, place: str | None) -> None:
    for seed in range(5):
        rules = Random(seed).sample(RULES, len(RULES))
        found = RuleIndex([ActiveRule(each, ()) for each in rules]).find(host.encode(), path.encode())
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
def test_paths_mean_what_the_most_eager_service_makes_of_them(path: bytes, means: bytes) -> None:
    assert normalize_path(path) == means


@pytest.mark.parametrize(
    "path", [b"/a/../b", b"/a/..", b"/a/%2e%2E/b", b"/a%2f..%2fb", b"/a/..;v=1/b", b"/a\\..\\b", b"/a/..%5cb"]
)
def test_a_path_that_leads_up_again_is_refused(path: bytes) -> None:
    """PHP takes `/admin/a.php/..;/..` for `/admin/a.php`, and Java for `/`."""
    with pytest.raises(LocalReply, match="different ways"):
        normalize_path(path)


def test_what_is_left_below_a_prefix_is_as_the_client_wrote_it() -> None:
    assert strip_path_prefix(b"/api/a%2Fb//c", b"/api") == b"/a%2Fb//c"
    assert strip_path_prefix(b"/api", b"/api") == b"/"
    assert strip_path_prefix(b"/%61pi/a%20b", b"/api") == b"/a%20b"
    assert strip_path_prefix(b"/caf%c3%a9/a", b"/caf%C3%A9") == b"/a"
    assert strip_path_prefix(b"/api//other.org/a", b"/api") == b"/other.org/a"


@pytest.mark.parametrize("path", [b"//x/admin", b"///x/admin", b"/\\x/admin"])
def test_no_service_takes_the_beginning_of_a_path_for_a_host(path: bytes) -> None:
    """`new URL("//x/admin", "http://shop.example.org").pathname` is `/admin`."""
    assert parse_request_target(b"GET", path + b"?a=//b", b"shop.example.org") == (
        b"shop.example.org",
        b"/x/admin",
        b"?a=//b",
    )
