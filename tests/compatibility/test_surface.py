"""No documented command, option, key, setting or route goes without its entry in the changelog."""

import pytest

from recordings.changelog import CHANGELOG, find_unlisted_removals, list_entries, load_recorded_names
from recordings.surface import Name, collect_surface, format_names

SAMPLES = [
    Name("command", "volume rm"),
    Name("option", "volume rm --force"),
    Name("key", "outbound.allow"),
    Name("setting", "updates.delay"),
    Name("compose", "x-swarmlet.rehearsal.outbound"),
    Name("route", "GET /v1/nodes"),
]


@pytest.fixture(scope="module")
def present() -> set[Name]:
    return collect_surface()


def test_the_changelog_lists_each_removed_name(present: set[Name]) -> None:
    unlisted = find_unlisted_removals(load_recorded_names(), present, list_entries(CHANGELOG.read_text()))

    assert not unlisted, f"add these to the first table of CHANGELOG.md:\n{format_names(unlisted)}"


def test_each_present_name_is_recorded(present: set[Name]) -> None:
    assert present - load_recorded_names() == set(), "run 'PYTHONPATH=tools .venv/bin/python -m recordings names'"


@pytest.mark.parametrize("name", SAMPLES, ids=lambda name: name.kind)
def test_a_removal_passes_only_with_its_entry(name: Name, present: set[Name]) -> None:
    assert find_unlisted_removals(present, present - {name}, set()) == [name]
    assert find_unlisted_removals(present, present - {name}, {name.text}) == []


@pytest.mark.parametrize(
    ("parent", "child"),
    [
        (Name("command", "a"), Name("option", "a --b")),
        (Name("compose", "x-swarmlet.a"), Name("compose", "x-swarmlet.a[].b")),
    ],
)
def test_an_entry_covers_options_and_inner_keys_only_if_it_is_gone_itself(parent: Name, child: Name) -> None:
    assert find_unlisted_removals({parent, child}, set(), {parent.text}) == []
    assert find_unlisted_removals({parent, child}, {parent}, {parent.text}) == [child]


def test_an_entry_is_in_the_first_table_and_has_a_replacement() -> None:
    changelog = "`a`\n\n| old | new |\n|---|---|\n| `b`, `c` | `d` |\n| `e` | |\n\n| `f` | `g` |\n"

    assert list_entries(changelog) == {"b", "c"}
