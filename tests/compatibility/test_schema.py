"""Each change of a format has its version, and its migration or feature level. The API only grows."""

from enum import StrEnum
from typing import Annotated, Any, Literal

import pytest
from msgspec import Meta, defstruct
from pydantic import Field, create_model

from lab.earlier import COMMITS
from recordings import RECORDINGS
from recordings.changelog import CHANGELOG, list_entries
from recordings.formats import GOSSIPED, collect_schema
from recordings.schema import PUBLIC, Row, Schema, find_breaks, format_rows, parse_rows, select_rows
from recordings.versions import CHECKSUMS, DRAFT, Version, find_version_problems, list_checksums, load_versions
from swarmlet.api.schema import Listing
from swarmlet.model import observed
from swarmlet.model.releases.versions import SUPPORTED_LEVEL, VERSIONED_FEATURES, DowngradeAction, VersionedFeature
from tests.agent.test_rpc_authorization import REVIEWED

Rows = dict[str, Row]
VERSIONS = load_versions()


@pytest.fixture(scope="module")
def current() -> Rows:
    return parse_rows(format_rows(collect_schema().rows))


def test_each_change_of_a_format_has_its_version_and_its_migration_or_level(current: Rows) -> None:
    problems = list(find_version_problems(VERSIONS, current, VERSIONED_FEATURES))

    assert not problems, "\n".join(["see docs/reference/compatibility.md:", *problems])


@pytest.mark.parametrize("version", VERSIONS[1:], ids=lambda version: version.commit)
def test_the_api_and_the_results_of_commands_keep_their_fields(version: Version, current: Rows) -> None:
    removed_routes = list_entries(CHANGELOG.read_text())

    def is_promised(name: str) -> bool:
        return name.startswith(PUBLIC) and " ".join(name.split()[1:3]) not in removed_routes

    assert find_breaks(select_rows(version.rows, is_promised), current, None) == []


def test_no_recording_has_changed() -> None:
    commits = [version.commit for version in VERSIONS if version.commit != DRAFT]

    assert [line for commit in commits for line in list_checksums(commit)] == CHECKSUMS.read_text().splitlines(True)


def test_the_table_of_versions_agrees_with_the_code_and_the_recordings() -> None:
    assert [version.number for version in VERSIONS] == list(range(1, len(VERSIONS) + 1))
    assert VERSIONS[-1].level == SUPPORTED_LEVEL
    assert tuple(version.commit for version in VERSIONS[:-1]) == COMMITS
    assert {file.parent for file in RECORDINGS.glob("*/schema.tsv")} == {version.directory for version in VERSIONS}


@pytest.mark.cluster
def test_no_draft_reaches_main() -> None:
    assert VERSIONS[-1].commit != DRAFT, "run 'PYTHONPATH=tools .venv/bin/python -m recordings version'"


def test_the_schema_has_every_rpc_and_gossip_record(current: Rows) -> None:
    keys = {key for name, key in vars(observed).items() if name.endswith(("_KEY", "_KEY_PREFIX"))}

    assert {f"rpc {name}" for name in REVIEWED} <= current.keys()
    assert keys == GOSSIPED.keys()


def test_registered_features_exist_and_gossiped_ones_have_a_fallback(current: Rows) -> None:
    gossiped = {kind.__name__ for kind in GOSSIPED.values()}
    names = {name.rpartition("/")[2] for name in current}

    for name, feature in VERSIONED_FEATURES.items():
        assert name in names, f"{name} is registered and does not exist"
        assert feature.level <= SUPPORTED_LEVEL
        is_refused = feature.instead is DowngradeAction.REFUSED
        assert name.partition(".")[0] not in gossiped or not is_refused, f"{name} is gossiped: it can't be refused"


def model(**fields: Any) -> Any:
    return create_model("T", __module__="swarmlet.model", **fields)


def struct(*fields: Any, **options: Any) -> Any:
    return defstruct("T", fields, module="swarmlet.model", **options)


def array(*fields: Any, **options: Any) -> Any:
    return struct(*fields, array_like=True, **options)


def enum(members: str) -> Any:
    return StrEnum("T", members, module="swarmlet.model")


def describe(entry_point: str, kind: Any) -> Rows:
    schema = Schema()
    schema.add(entry_point, kind)
    return parse_rows(format_rows(schema.rows))


def compare(old: Any, new: Any, features: dict[str, VersionedFeature] | None = None) -> list[str]:
    """Compare two versions of an RPC's request, or of a stored type if there are `features`."""
    entry_point = "rpc a request" if features is None else "store a/"
    return find_breaks(describe(entry_point, old), describe(entry_point, new), features or {})


A, B, OPTIONAL = ("a", int), ("b", int), ("c", int, 0)
FIXED = {"forbid_unknown_fields": True}
BREAKS = {
    "removed": (model(a=int, b=int), model(a=int), "T.b was removed or renamed"),
    "renamed": (struct(OPTIONAL), struct(("d", int, 0)), "T.c was removed or renamed"),
    "aliased": (model(a=int), model(a=(int, Field(alias="b"))), "T.a was removed or renamed"),
    "retyped": (model(a=int), model(a=str), "T.a changed its type from int to str"),
    "retyped item": (list[struct(A)], list[struct(("a", bytes))], "T.a changed its type from int to bytes"),
    "nullable": (model(a=list[int]), model(a=list[int | None]), "T.a changed its type from list[int] to"),
    "reordered": (array(A, B), array(B, A), "T.a changed its position in an array from 0 to 1"),
    "longer array": (array(A, **FIXED), array(A, OPTIONAL, **FIXED), "T.a changed its position in an array from 0/1"),
    "now an array": (struct(A), array(A), "T.a changed its position in an array from none to 0"),
    "required": (model(a=int), model(a=int, b=int), "T.b is new and required"),
    "first field": (struct(), struct(A), "T.a is new and required"),
    "no longer empty": (None, struct(A), "rpc a request is empty in the released version"),
    "now required": (model(a=(int, 0)), model(a=int), "T.a changed its default from 0 to none"),
    "default": (model(a=(int, 0)), model(a=(int, 1)), "T.a changed its default from 0 to 1"),
    "member": (enum("a b"), enum("a"), "T.b was removed or renamed"),
    "literal": (model(a=Literal["x", "y"]), model(a=Literal["x"]), 'T.a changed its type from "x" | "y" to "x"'),
    "limit": (model(a=(int, Field(le=9))), model(a=(int, Field(le=8))), "T.a no longer accepts all released values"),
    "new limit": (struct(A), struct(("a", Annotated[int, Meta(ge=1)])), "T.a no longer accepts all released values"),
}
ADDITIONS = {
    "field": (model(a=int), model(b=(str, ""), a=int), "T.b"),
    "member": (enum("a"), enum("a b"), "T.b"),
    "literal": (model(a=Literal["x"]), model(a=Literal["x", "y"]), "T.a"),
    "higher limit": (model(a=(int, Field(le=8))), model(a=(int, Field(le=9))), "T.a"),
    "end of an array": (array(A), array(A, OPTIONAL), "T.c"),
}


@pytest.mark.parametrize(("old", "new", "message"), BREAKS.values(), ids=BREAKS)
def test_an_incompatible_change_is_named(old: Any, new: Any, message: str) -> None:
    assert compare(old, old) == []
    assert compare(old, new)[0].startswith(message)


@pytest.mark.parametrize(("old", "new", "name"), ADDITIONS.values(), ids=ADDITIONS)
def test_an_addition_passes_but_needs_a_feature_level_in_stored_data(old: Any, new: Any, name: str) -> None:
    features = {name: VersionedFeature(2, "an addition", is_new=bool)}

    assert compare(old, new) == compare(old, new, features) == []
    assert "VERSIONED_FEATURES" in compare(old, new, {})[0]
    assert "has not changed" in compare(new, new, features)[0]


FORMATS = ["store a/", "gossip record a", "encrypted a T", "encoded a T", "raft command", "rpc a request"]
CHANGES = {name: change[:2] for name, change in (BREAKS | ADDITIONS).items()}


@pytest.mark.parametrize(("old", "new"), CHANGES.values(), ids=CHANGES)
def test_any_change_of_a_format_needs_a_version(old: Any, new: Any) -> None:
    for entry_point in FORMATS:
        versions = [Version(1, "a", 1, describe(entry_point, old), has_migration=False)]

        assert list(find_version_problems(versions, describe(entry_point, old), {})) == []
        assert "add a version" in next(find_version_problems(versions, describe(entry_point, new), {}))


def test_an_addition_to_the_api_needs_no_version() -> None:
    versions = [Version(1, "a", 1, describe("api GET /v1/a", struct(A)), has_migration=False)]

    assert list(find_version_problems(versions, describe("api GET /v1/a", struct(A, OPTIONAL)), {})) == []


@pytest.mark.parametrize(("old", "new", "message"), BREAKS.values(), ids=BREAKS)
def test_a_version_that_is_no_mere_addition_needs_a_migration(old: Any, new: Any, message: str) -> None:
    older = Version(1, "a", 1, describe("rpc a request", old), has_migration=False)
    newer = Version(2, "b", 1, describe("rpc a request", new), has_migration=False)

    problem = next(find_version_problems([older, newer], newer.rows, {}))

    assert problem.startswith(f"version 2 needs a migration in swarmlet/migrations/v1: {message}")
    assert list(find_version_problems([older._replace(has_migration=True), newer], newer.rows, {})) == []


@pytest.mark.parametrize(("level", "is_accepted"), [(2, False), (3, True)])
def test_an_addition_needs_a_level_that_the_previous_version_lacks(level: int, is_accepted: bool) -> None:
    older = Version(1, "a", 2, describe("store a/", struct(A)), has_migration=False)
    newer = Version(2, "b", 3, describe("store a/", struct(A, OPTIONAL)), has_migration=False)

    problems = list(find_version_problems([older, newer], newer.rows, {"T.c": VersionedFeature(level, "c")}))

    assert (problems == []) == is_accepted


def test_a_generic_model_is_named_after_its_own_package() -> None:
    listing: Any = Listing
    assert Schema().define(listing[model(a=int)]) == "api/Listing[T]"


def test_a_new_entry_point_passes_and_a_removed_one_fails() -> None:
    smaller, larger = Schema(), Schema()
    smaller.add("rpc a request", None)
    larger.add("rpc b request", model(a=int))
    larger.add("rpc a request", defstruct("U", [OPTIONAL], module="swarmlet.model"))

    assert find_breaks(smaller.rows, larger.rows, {}) == []
    assert "rpc b request was removed" in "\n".join(find_breaks(larger.rows, smaller.rows, {}))
