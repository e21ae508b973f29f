"""What Docker's records say about the origin of an image."""

from typing import Any

import msgspec
import pytest

from swarmlet.features.adoption.core.docker import Image

ID = "sha256:" + "1" * 64
DIGEST = "sha256:" + "2" * 64


@pytest.mark.parametrize(
    ("fields", "digests"),
    [
        ({"RepoDigests": [f"other@{ID}", f"web@{DIGEST}"]}, [DIGEST]),
        ({"RepoDigests": None}, []),
        ({"RepoDigests": [f"example.org/web@{DIGEST}"]}, []),
        ({"RepoDigests": [f"web@{ID}"], "Identity": {"Pull": [{"Repository": "docker.io/library/web"}]}}, [ID]),
        ({"RepoDigests": [f"web@{ID}"], "Identity": {"Build": [{"Ref": "a"}]}}, []),
        ({"RepoDigests": [f"web@{ID}"]}, []),
    ],
    ids=["pulled", "built", "renamed", "pulled into containerd", "built in containerd", "unknown in containerd"],
)
def test_only_a_pull_from_the_repository_gives_digests(fields: dict[str, Any], digests: list[str]) -> None:
    image = msgspec.convert({"Id": ID, **fields}, Image)

    assert image.list_pulled_digests("docker.io/library/web") == digests
