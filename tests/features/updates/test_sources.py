"""A version is replaced where the files name it, as the real parser finds, and nothing else changes."""

import pytest

from swarmlet.features.updates.core.sources import NotEditable, apply_edits, find_version_place, plan_edit
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.updates import TextPlace
from tests.compose.compose_builders import parse

OLD_DIGEST = "sha256:" + "a" * 64
NEW_DIGEST = "sha256:" + "b" * 64


def update(text: str, old_tag: str, new_tag: str, **variables: str) -> tuple[str, dict[str, str]]:
    """Return a Compose file and the changed variables after an update of its service `db`."""
    found = parse(text, variables).image_places["db"]
    files = {found.filename: text}
    text_place = TextPlace(file=found.filename, line=found.line, column=found.column)
    place = find_version_place(files, variables, text_place, old_tag)
    old = ImageReference.parse(f"docker.io/library/db:{old_tag}@{OLD_DIGEST}")
    new = ImageReference.parse(f"docker.io/library/db:{new_tag}@{NEW_DIGEST}")
    assert old is not None and new is not None
    if place is None:
        raise NotEditable("not found")
    edit = plan_edit(place, old, new)
    if edit is None:
        return text, {}
    return apply_edits(files, {edit})[found.filename], {place.variable: edit.text} if place.variable else {}


@pytest.mark.parametrize(
    "text",
    [
        "services:\n  db:\n    image: db:{} # was 16-alpine\n",
        "services:\r\n  db:\r\n    image: 'db:{}'\r\n",
        '\ufeff# größer \U0001f600\nservices: {{db: {{labels: {{é: "\U0001f600"}}, image: "db:{}"}}}}\n',
        "# YAML 1.1 also ends a line at \u2028\nservices:\n  db:\n    image: db:{}\n",
        "services:\n  db:\n    image: registry.example.org:16/16/db:{}\n",
        "x-image: &image db:{}\nservices:\n  db:\n    image: *image\n",
        "x-common: &common\n  image: db:{}\nservices:\n  db:\n    <<: *common\n",
        "services:\n  base:\n    image: db:{}\n  db:\n    extends: base\n",
        "services:\n  db:\n    image:\n      db:{}\n",
        "services:\n  db:\n    image: ${{REGISTRY:-docker.io}}/db:{}\n",
    ],
)
def test_only_the_version_in_a_file_changes(text: str) -> None:
    assert update(text.format("16-alpine"), "16-alpine", "17-alpine") == (text.format("17-alpine"), {})


@pytest.mark.parametrize(
    ("image", "variables", "changed"),
    [
        ("db:${TAG}", {"TAG": "16-alpine"}, {"TAG": "17-alpine"}),
        ("db:$TAG", {"TAG": "16-alpine"}, {"TAG": "17-alpine"}),
        ("db:${TAG:-16}-alpine", {}, {"TAG": "17"}),
        ("db:${TAG:?set it}-${VARIANT}", {"TAG": "16", "VARIANT": "alpine"}, {"TAG": "17"}),
        ("${IMAGE}", {"IMAGE": "db:16-alpine"}, {"IMAGE": "db:17-alpine"}),
        ("${IMAGE:-db:16-alpine}", {}, {"IMAGE": "db:17-alpine"}),
        ("db:${OWN:-${SHARED:-1}}-alpine", {"SHARED": "16"}, {"SHARED": "17"}),
    ],
)
def test_a_version_in_a_variable_changes_there(image: str, variables: dict[str, str], changed: dict[str, str]) -> None:
    text = f'services:\n  db:\n    image: "{image}"\n'

    assert update(text, "16-alpine", "17-alpine", **variables) == (text, changed)


def test_a_variant_in_a_variable_stays() -> None:
    text = "services:\n  db:\n    image: db:16-${VARIANT}\n"

    assert update(text, "16-alpine", "17-alpine", VARIANT="alpine") == (text.replace("16", "17"), {})


@pytest.mark.parametrize("new_tag", ["16", "17"])
def test_a_written_digest_follows(new_tag: str) -> None:
    text = "services:\n  db:\n    image: db:{}@{}\n"

    assert update(text.format("16", OLD_DIGEST), "16", new_tag) == (text.format(new_tag, NEW_DIGEST), {})


def test_a_new_digest_of_a_plain_tag_needs_no_edit() -> None:
    text = "services:\n  db:\n    image: db\n"

    assert update(text, "latest", "latest") == (text, {})


def test_a_version_that_is_split_over_variables_is_refused() -> None:
    text = "services:\n  db:\n    image: db:${MAJOR}.${MINOR}\n"

    with pytest.raises(NotEditable):
        update(text, "16.3", "16.4", MAJOR="16", MINOR="3")
