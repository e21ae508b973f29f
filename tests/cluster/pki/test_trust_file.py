"""What the agent says about a trust file that it cannot read."""

from pathlib import Path

import pytest

from swarmlet.cluster.pki.trust_file import TRUST_FILE, BadTrustFile, load_trust_bundle


@pytest.mark.parametrize("content", ['{"revision": 3, "links": []}', '{"identities": [{"node": "a"}]}'])
def test_a_well_formed_file_is_of_another_version(content: str, tmp_path: Path) -> None:
    (tmp_path / TRUST_FILE).write_text(content)

    with pytest.raises(BadTrustFile, match="format of another version") as raised:
        load_trust_bundle(tmp_path)
    assert "damaged" not in str(raised.value)


@pytest.mark.parametrize("content", ["", '{"revision": 3', "\0\0\0"])
def test_a_voter_rebuilds_a_damaged_file_and_keeps_its_cluster(content: str, tmp_path: Path) -> None:
    (tmp_path / TRUST_FILE).write_text(content)

    with pytest.raises(BadTrustFile, match=r"is damaged\. On a voter.* `swarmlet cluster ca recover`"):
        load_trust_bundle(tmp_path)
