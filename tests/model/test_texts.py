"""Every stored or gossiped text is declared encrypted or public, and a commit does what the declaration says."""

from pathlib import Path
from typing import Any

import msgpack
import pytest
from pydantic import Field

from swarmlet.cluster.pki.text_keys import StateKeyring
from swarmlet.model import observed
from swarmlet.model.frozen import FrozenModel, encode
from swarmlet.model.kinds import KINDS, SHARED_PREFIXES
from swarmlet.model.mount_options import convert_option_values, list_option_values
from swarmlet.model.spec import Mount, MountKind
from swarmlet.model.stored_texts import ObjectTexts, PlaintextRefused, TextPath, list_text_paths
from swarmlet.model.texts import Encrypted, Public, PublicName
from swarmlet.workloads.admission.policies.standards import host_path_of

MARKER = "a-marker"
KEYS = StateKeyring({"00" * 16: bytes(64)})
STORED = [(kind, path) for kind in KINDS.values() for path in list_text_paths(kind.model)]
GOSSIPED_MODELS = [
    value
    for value in vars(observed).values()
    if isinstance(value, type) and issubclass(value, FrozenModel) and value is not FrozenModel
]


def plant_marker(path: TextPath) -> bytes:
    """Return an encoded object that has nothing but the marker, at a path."""
    value: Any = {"o": f"password={MARKER}"} if path.protection is Encrypted.AS_MOUNT_OPTIONS else MARKER
    for step in reversed(path.steps):
        value = [value] if step is None else {step: value}
    return msgpack.packb(value)


def test_every_stored_text_is_declared() -> None:
    undeclared = {path.field for _, path in STORED if path.protection is None}

    assert not undeclared, "replace `str` with a type from swarmlet/model/texts.py"


def test_the_keys_of_mappings_are_public_because_nothing_encrypts_them() -> None:
    assert not {path.field for _, path in STORED if path.is_key and not isinstance(path.protection, Public)}


def test_the_fields_that_identify_or_index_an_object_are_public() -> None:
    for kind, path in STORED:
        in_key = f"{{{path.steps[0]}}}" in getattr(kind.model, "_key", "")
        if in_key or path.steps[0] in kind.all_indexes:
            assert isinstance(path.protection, Public), path


def test_every_gossiped_text_is_declared_public_because_every_node_receives_it() -> None:
    paths = [path for model in GOSSIPED_MODELS for path in list_text_paths(model)]

    assert not {path.field for path in paths if not isinstance(path.protection, Public)}


def test_no_report_is_stored() -> None:
    assert not {path.field for _, path in STORED if path.protection is Public.REPORT}


def test_no_spec_relies_on_the_commit_because_workers_must_read_it() -> None:
    in_specs = [path for kind, path in STORED if kind.prefix in SHARED_PREFIXES]

    assert not {path.field for path in in_specs if path.protection is Encrypted.AT_COMMIT}


def test_a_commit_encrypts_or_refuses_each_text_that_is_not_public() -> None:
    for kind, path in STORED:
        if path.is_key or path.protection is Encrypted.ALREADY:
            continue
        value = plant_marker(path)
        if isinstance(path.protection, Public):
            assert ObjectTexts(kind.model, "key", value).encrypt(KEYS) == value, path
        elif path.protection is Encrypted.AT_COMMIT:
            assert MARKER.encode() not in ObjectTexts(kind.model, "key", value).encrypt(KEYS), path
        else:
            with pytest.raises(PlaintextRefused):
                ObjectTexts(kind.model, "key", value)


class Line(FrozenModel):
    text: str | None = None


class Note(FrozenModel):
    name: PublicName
    lines: dict[str, tuple[Line, ...]] = Field(default_factory=dict)
    anything: Any = None


def test_an_undeclared_text_is_reported_and_encrypted() -> None:
    note = Note(name="visible", lines={"a": (Line(text=MARKER),)}, anything={"b": [MARKER]})

    stored = ObjectTexts(Note, "key", encode(note)).encrypt(KEYS)

    undeclared = {path.field for path in list_text_paths(Note) if path.protection is None}
    assert undeclared == {"Note.lines", "Line.text", "Note.anything"}
    assert MARKER.encode() not in stored and b"visible" in stored


def test_the_threat_model_lists_every_reason_for_a_public_text() -> None:
    page = (Path(__file__).parents[2] / "docs/concepts/security.md").read_text()

    assert [reason for reason in Public if f"| {reason.value} |" not in page] == []


@pytest.mark.parametrize(
    ("options", "values"),
    [
        ("ro,addr=10.0.0.5,nolock", ["10.0.0.5"]),
        ("username=,password=a=b", ["a=b"]),
        ("password=a,,b,ro", ["a,,b"]),
        ('password="a,b",ro', ['"a,b"']),
        ('password=a"b,ro', ['a"b']),
        ("password=a\\b,credentials=/etc/shadow", ["a\\b", "/etc/shadow"]),
        ("password=a,,bind", ["a,,bind"]),
        ("uid=1,rbind", ["1"]),
    ],
)
def test_encrypted_mount_options_come_back_whole_and_hide_nothing_from_policies(
    options: str, values: list[str]
) -> None:
    plain = {"type": "cifs", "device": "//server/share", "o": options}

    stored = convert_option_values(plain, lambda value: "\0" + value.encode().hex())

    assert list_option_values(plain) == values
    assert convert_option_values(stored, lambda text: bytes.fromhex(text[1:]).decode()) == plain
    if host_path_of(Mount(kind=MountKind.VOLUME, target="/a", driver_options=plain)):
        assert host_path_of(Mount(kind=MountKind.VOLUME, target="/a", driver_options=stored))
