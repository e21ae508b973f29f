"""Node keys: persistence across restarts, and binding to a single node and purpose."""

from pathlib import Path

import pytest

from swarmlet.cluster.pki.node_key import (
    NODE_KEY_FILE,
    BadNodeKey,
    KeyUnwrapError,
    NodeKey,
    is_signed_by,
    wrap_for_node,
)


def test_the_node_key_persists_and_a_corrupt_or_group_readable_file_is_rejected(tmp_path: Path) -> None:
    assert NodeKey.load_or_create(tmp_path).public == NodeKey.load_or_create(tmp_path).public
    path = tmp_path / NODE_KEY_FILE
    path.write_bytes(path.read_bytes()[:48])
    with pytest.raises(BadNodeKey, match="damaged"):
        NodeKey.load_or_create(tmp_path)
    path.chmod(0o640)
    with pytest.raises(BadNodeKey, match="chmod 600"):
        NodeKey.load_or_create(tmp_path)


def test_a_signature_is_bound_to_its_node_purpose_and_message() -> None:
    key = NodeKey.generate()
    signature = key.sign("record", b"up")
    assert is_signed_by(key.public, "record", b"up", signature)
    assert not is_signed_by(key.public, "record", b"down", signature)
    assert not is_signed_by(key.public, "renewal", b"up", signature)
    assert not is_signed_by(key.public, "record", b"up", b"")
    assert not is_signed_by(NodeKey.generate().public, "record", b"up", signature)


def test_a_wrapped_key_unwraps_only_for_its_node_and_purpose() -> None:
    key = NodeKey.generate()
    wrapped = wrap_for_node(key.public, "data key", b"secret")
    assert key.unwrap("data key", wrapped) == b"secret"
    for who, purpose, text in ((NodeKey.generate(), "data key", wrapped), (key, "x", wrapped), (key, "data key", b"")):
        with pytest.raises(KeyUnwrapError):
            who.unwrap(purpose, text)
