"""A forge's list of pull requests is bounded, and is either whole or an error."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.forges import TOKEN, Reply, StandInForge
from lab.outbound import LOOPBACK_RULES
from swarmlet.features.git.core.remotes import GitFailed, Remote
from swarmlet.features.git.forge import ForgeClient, detect_forge, is_forge_of
from swarmlet.model.git import Forge, ForgeKind
from swarmlet.outbound.rules import OutboundRules

pytestmark = pytest.mark.needs("git")


@pytest.fixture
def forge(tmp_path: Path) -> Iterator[StandInForge]:
    with closing(StandInForge(tmp_path)) as server:
        yield server


@pytest.fixture
def client(forge: StandInForge) -> ForgeClient:
    return ForgeClient(
        LOOPBACK_RULES, Forge(kind=ForgeKind.GITHUB, url=f"http://127.0.0.1:{forge.port}{forge.api}"), TOKEN, ""
    )


def describe(number: int, branch: str = "topic") -> dict[str, object]:
    own = {"id": 1}
    return {
        "number": number,
        "head": {"ref": branch, "sha": "a" * 40, "repo": own},
        "base": {"ref": "main", "repo": own},
    }


@pytest.mark.parametrize(("page_size", "pages_read"), [(20_000, 1), (400, 3)])
async def test_t13_5_a_forge_that_ignores_the_page_size_is_not_read_to_the_end(
    forge: StandInForge, client: ForgeClient, page_size: int, pages_read: int
) -> None:
    def flood(path: str, _has_token: bool) -> Reply:
        page = int(path.rpartition("=")[2])
        numbers = range(page * page_size, (page + 1) * page_size) if page <= 5 else ()
        return 200, json.dumps([describe(number) for number in numbers]).encode(), {}

    forge.intercept = flood

    with pytest.raises(GitFailed, match="more than 1000 open pull requests"):
        await client.list_pull_requests()

    assert len(forge.authorized_paths) == pages_read


async def test_a_pull_request_that_moves_to_an_earlier_page_is_not_taken_for_closed(
    forge: StandInForge, client: ForgeClient
) -> None:
    forge.pull_requests = [describe(1), describe(2)]

    def close_the_first(path: str, _has_token: bool) -> None:
        if path.endswith("&page=2"):
            forge.pull_requests = [describe(2)]

    forge.intercept = close_the_first

    assert 2 in [request.number for request in await client.list_pull_requests({2})]


@pytest.mark.parametrize("number", [0, -1, 10**30])
async def test_a_number_that_names_no_preview_is_invalid(forge: StandInForge, client: ForgeClient, number: int) -> None:
    forge.pull_requests = [describe(number)]

    with pytest.raises(GitFailed, match="invalid list"):
        await client.list_pull_requests()


async def test_a_huge_branch_name_is_not_kept_and_fails_no_other(forge: StandInForge, client: ForgeClient) -> None:
    forge.pull_requests = [describe(1, "x" * 100_000), describe(2)]

    assert [request.branch for request in await client.list_pull_requests()] == ["", "topic"]


async def test_a_forge_on_loopback_is_refused(forge: StandInForge) -> None:
    with pytest.raises(GitFailed, match=r"outbound\.allow"):
        await detect_forge(OutboundRules(), Remote.parse(forge.url), TOKEN, "")

    assert not forge.authorized_paths


@pytest.mark.parametrize(
    ("url", "api", "expected"),
    [
        ("git@github.com:team/shop", "https://api.github.com/repos/team/shop", True),
        ("git@git.example:team/shop", "https://git.example/api/v1/repos/team/shop", True),
        ("git@git.example:team/shop", "https://git.example:3000/api/v1/repos/team/shop", False),
        ("git@mirror.example:team/shop", "https://api.github.com/repos/team/shop", False),
    ],
)
def test_the_token_of_an_ssh_repository_belongs_to_its_forge(url: str, api: str, expected: bool) -> None:
    assert is_forge_of(Forge(kind=ForgeKind.GITEA, url=api), Remote.parse(url)) is expected
