"""What older members can't read is registered, and what they are written instead is what the table says."""

import json
from enum import StrEnum
from pathlib import Path
from typing import Any

import pytest
from pydantic import Field

from swarmlet.model.frozen import Frozen
from swarmlet.model.releases.features import NeedsUpgrade, at_level
from swarmlet.model.releases.versions import ADDED, LEVEL, Added, Instead
from tests.model.stored_schema import GOSSIPED, stored_schema

RECORDED: dict[str, Any] = json.loads((Path(__file__).parents[1] / "data/stored_schema.json").read_text())
"""Of the release before this one, whose nodes may be in a cluster with this one's."""


def test_older_releases_can_read_every_stored_and_gossiped_model_or_the_difference_is_registered() -> None:
    now = stored_schema()
    faults = [
        f"{key} no longer leads to {kind}" for key, kind in RECORDED["kinds"].items() if now["kinds"].get(key) != kind
    ]

    for model, before in RECORDED["models"].items():
        after = now["models"].get(model)
        if after is None:
            faults.append(f"{model}: older nodes still write it; it can be neither removed nor renamed")
            continue
        faults += [f"{model}.{name}: older nodes still write it, and read it" for name in before.keys() - after.keys()]
        for name, shape in after.items():
            faults += _faults(f"{model}.{name}", before.get(name), shape)

    assert not faults, "see swarmlet/model/releases/versions.py:\n" + "\n".join(faults)


def _faults(name: str, before: Any, after: Any) -> list[str]:
    row = ADDED.get(name)
    if before == after:
        return [f"{name} is registered as new, but is as it was"] if row else []
    if before is None:
        faults = [f"{name} needs a default: older nodes write objects without it"] if "required" in after else []
        return faults if row else [*faults, f"{name} is new: register it in ADDED, '{name}': Added({LEVEL}, …)"]
    if before.get("default") != after.get("default"):
        return [f"{name} has another default: it is never written, so older nodes would read theirs"]
    if row is None or row.is_new is None:
        return [f"{name} takes other values than before: say in ADDED which are new, Added({LEVEL}, …, is_new=…)"]
    return []


def test_what_is_registered_exists_and_has_a_stand_in_where_it_is_gossiped() -> None:
    now = stored_schema()["models"]
    gossiped = {kind.__name__ for kind in GOSSIPED.values()}

    for name, row in ADDED.items():
        model, _, part = name.partition(".")
        assert part in now[model], f"{name} is registered and does not exist"
        assert row.level <= LEVEL
        assert model not in gossiped or row.instead is not Instead.REFUSED, f"{name} is gossiped: it can't be refused"


class Colour(StrEnum):
    RED = "red"
    ULTRAVIOLET = "ultraviolet"


class Leaf(Frozen):
    port: int | None = 80
    digest: str = ""
    colour: Colour = Colour.RED


class Tree(Frozen):
    leaves: tuple[Leaf, ...] = ()
    by_name: dict[str, Leaf] = Field(default_factory=dict)


TABLE = {
    "Tree.leaves": Added(3, "more than two leaves", is_new=lambda leaves: len(leaves) > 2),
    "Leaf.port": Added(2, "a port that is chosen", is_new=lambda port: port is None),
    "Leaf.digest": Added(2, "a digest", instead=Instead.DEFAULT),
    "Colour.ultraviolet": Added(3, "ultraviolet", instead="red"),
}


def test_what_is_newer_than_the_level_is_replaced_at_any_depth() -> None:
    tree = Tree(leaves=(Leaf(), Leaf(digest="abc")), by_name={"a": Leaf(colour=Colour.ULTRAVIOLET)})

    assert at_level(tree, 1, TABLE) == Tree(leaves=(Leaf(), Leaf()), by_name={"a": Leaf()})
    assert at_level(tree, 2, TABLE) == tree.model_copy(update={"by_name": {"a": Leaf()}})
    assert at_level(tree, 3, TABLE) is tree


def test_what_has_no_stand_in_is_refused_by_its_name() -> None:
    with pytest.raises(
        NeedsUpgrade, match=r"^a port that is chosen can't be used before all nodes are upgraded"
    ) as refused:
        at_level(Tree(leaves=(Leaf(port=None),)), 1, TABLE)

    assert "upgraded (n2, n3):" in str(refused.value.naming(["n2", "n3"]))
    assert at_level(Leaf(port=81), 1, TABLE) == Leaf(port=81)
