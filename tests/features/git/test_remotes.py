"""Repository URLs and listings."""

import pytest

from swarmlet.features.git.core.remotes import BRANCHES_MAX, GitFailed, Remote, parse_refs, split_login

A, B = "a" * 40, "b" * 40
LISTING = f"ref: refs/heads/trunk\tHEAD\n{A}\tHEAD\n{A}\trefs/heads/trunk\n{B}\trefs/tags/release\n"


@pytest.mark.parametrize(
    ("url", "origin", "project"),
    [
        ("git@github.com:team/shop.git", "https://github.com", "team/shop"),
        ("ssh://git@git.example:2222/team/shop", "https://git.example", "team/shop"),
        ("https://git.example:3000/group/sub/shop.git/", "https://git.example:3000", "group/sub/shop"),
        ("http://192.168.1.2:3000/team/shop", "http://192.168.1.2:3000", "team/shop"),
    ],
)
def test_a_url_gives_its_server_and_project(url: str, origin: str, project: str) -> None:
    remote = Remote.parse(url)

    assert (remote.origin, remote.project) == (origin, project)


@pytest.mark.parametrize(
    "url",
    [
        "/var/lib/swarmlet",
        "file:///etc",
        "ext::sh -c id",
        "--upload-pack=id",
        "ssh://-oProxyCommand=id/shop",
        "git@git.example:-shop",
        "git://git.example/shop",
        "http://git.example/shop",
        "http://169.254.169.254/latest",
        "https://ada:hunter2@git.example/shop",
        "https://hunter2@git.example/shop",
        "http://hunter2@192.168.1.2/shop",
        "https://git.example/shop?private_token=hunter2",
        "https://git.example/shop\n",
    ],
)
def test_other_urls_are_refused_without_being_quoted(url: str) -> None:
    with pytest.raises(GitFailed) as refused:
        Remote.parse(url)

    assert url not in str(refused.value)


def test_a_token_may_name_its_user() -> None:
    assert (split_login("token"), split_login("ada:to:ken")) == (("oauth2", "token"), ("ada", "to:ken"))


def test_the_default_branch_is_the_one_that_head_names() -> None:
    assert parse_refs(LISTING, "") == ("trunk", {"trunk": A}, None)


@pytest.mark.parametrize(("listing", "branch"), [("", ""), (LISTING, "release"), (LISTING, "main")])
def test_a_missing_branch_is_an_error(listing: str, branch: str) -> None:
    with pytest.raises(GitFailed, match="has no"):
        parse_refs(listing, branch)


def test_too_many_branches_are_an_error_and_not_a_shorter_list() -> None:
    branches = "".join(f"{B}\trefs/heads/{number}\n" for number in range(BRANCHES_MAX))

    with pytest.raises(GitFailed, match="too many branches"):
        parse_refs(LISTING + branches, "")
