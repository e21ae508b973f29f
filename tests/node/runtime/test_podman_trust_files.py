"""The agent adds to the host's signature policy for a moment, and leaves it as it was."""

import json
from pathlib import Path

import pytest

from swarmlet.model.image_reference import ImageReference
from swarmlet.node.runtime.podman import signature_policy
from swarmlet.node.runtime.podman.signature_policy import SignaturePolicyFiles, with_requirement

IMAGE = ImageReference("r.example.org:5000", "shop/web", "1", "sha256:" + "a" * 64)
OURS, ANYTHING, REJECT = {"type": "sigstoreSigned"}, {"type": "insecureAcceptAnything"}, {"type": "reject"}
OWN = json.dumps({"default": [ANYTHING]})


@pytest.mark.parametrize("scope", ["", "*.example.org", IMAGE.registry, f"{IMAGE.registry}/shop", IMAGE.repository])
def test_what_the_host_requires_of_the_image_still_holds(scope: str) -> None:
    own = {"default": [ANYTHING], "transports": {"dir": {"": [REJECT]}, "docker": {"": [ANYTHING], scope: [REJECT]}}}
    own["transports"]["docker"][f"{IMAGE.repository}:{IMAGE.tag}"] = [ANYTHING]

    merged = with_requirement(own, IMAGE, OURS)

    assert merged["transports"]["docker"].pop(f"{IMAGE.repository}@{IMAGE.digest}") == [OURS, REJECT]
    assert merged == own


def test_the_hosts_own_file_returns_also_after_a_crash_and_as_a_link(tmp_path: Path) -> None:
    (tmp_path / "managed").write_text(OWN)
    (tmp_path / "policy.json").symlink_to("managed")
    SignaturePolicyFiles(tmp_path).add_requirement(IMAGE, REJECT)

    files = SignaturePolicyFiles(tmp_path)
    files.add_requirement(IMAGE, OURS)
    assert "reject" not in files.policy.read_text()
    files.restore()

    assert sorted(each.name for each in tmp_path.iterdir()) == ["managed", "policy.json"]
    assert files.policy.is_symlink() and files.policy.read_text() == OWN


def test_what_somebody_writes_meanwhile_stays(tmp_path: Path) -> None:
    files = SignaturePolicyFiles(tmp_path)
    files.policy.write_text(OWN)
    files.add_requirement(IMAGE, OURS)

    files.policy.write_text("newer")
    files.restore()

    assert files.policy.read_text() == "newer"


def test_a_user_without_a_policy_has_the_systems(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signature_policy, "SYSTEM_FOLDER", tmp_path)
    (tmp_path / "policy.json").write_text(json.dumps({"default": [REJECT]}))
    files = SignaturePolicyFiles(tmp_path / "user")

    files.add_requirement(IMAGE, OURS)
    assert json.loads(files.policy.read_text())["default"] == [REJECT]
    files.restore()

    assert [*files.policy.parent.iterdir()] == []
