"""The choice of newer tags, for the schemes of real images."""

from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.model.image_versions import choose_updates, is_older, parse_tag

SCHEMES = yaml.safe_load((Path(__file__).parent / "tag_schemes.yaml").read_text())
CASES = [(image, tag) for image, scheme in SCHEMES.items() for tag in scheme["cases"]]


@pytest.mark.parametrize(("image", "tag"), CASES)
def test_the_newest_tag_of_each_kind_is_chosen(image: str, tag: str) -> None:
    assert choose_updates(tag, SCHEMES[image]["tags"]) == SCHEMES[image]["cases"][tag]


@pytest.mark.parametrize("tag", ["1234567", "sha-1234567", "abc1234", "1e12345", "main-a1b2c3d", "pr-12", "2.0-rc1"])
def test_a_hash_or_a_pre_release_has_no_version(tag: str) -> None:
    assert parse_tag(tag) is None


@pytest.mark.parametrize(
    ("tag", "other", "expected"),
    [("1.9", "1.10", True), ("15", "16.2-alpine", True), ("16", "16.2", False), ("latest", "2", False)],
)
def test_versions_are_compared_in_the_numbers_that_both_have(tag: str, other: str, expected: bool) -> None:
    assert is_older(tag, other) == expected


@given(st.lists(st.from_regex(r"\A[v0-9][0-9.]{0,8}[-_.a-z0-9]{0,9}\Z"), min_size=1))
def test_any_chosen_tag_is_listed_and_newer(tags: list[str]) -> None:
    for chosen in choose_updates(tags[0], tags).values():
        assert chosen in tags and is_older(tags[0], chosen)
