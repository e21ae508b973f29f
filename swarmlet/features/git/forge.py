"""The APIs of GitHub, GitLab and Gitea: open pull requests and commit statuses.

Sources: https://docs.github.com/rest/pulls/pulls, https://docs.github.com/rest/commits/statuses,
https://docs.gitlab.com/api/merge_requests/, https://docs.gitlab.com/api/commits/ and https://docs.gitea.com/api/.
All functions raise `GitFailed`. Its text quotes no response, since the user chooses the server.
"""

import asyncio
import json
import re
from collections.abc import Set
from http import HTTPStatus
from typing import Annotated, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec
from msgspec import Meta, Raw, Struct

from swarmlet.features.git.core.remotes import GitFailed, PullRequest, Remote, split_login
from swarmlet.features.git.core.statuses import CommitStatus
from swarmlet.model.git import COMMIT_PATTERN, CommitState, Forge, ForgeKind
from swarmlet.outbound.errors import AddressRefused, RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

PAGES_MAX = 20
PAGE_SIZE = 50
PAGE_BYTES_MAX = 8 << 20
TIMEOUT_S = 20.0
PULL_REQUESTS_MAX = PAGES_MAX * PAGE_SIZE
LISTING_TIMEOUT_S = 180.0
BRANCH_CHARACTERS_MAX = 1000
GITHUB_HOSTS = ("github.com", "ssh.github.com")
GITHUB_API = "https://api.github.com"
FORGE_STATES = {
    CommitState.PENDING: ("pending", "running"),
    CommitState.HELD: ("pending", "running"),
    CommitState.DEPLOYED: ("success", "success"),
    CommitState.FAILED: ("failure", "failed"),
    CommitState.ROLLED_BACK: ("failure", "failed"),
    CommitState.SUPERSEDED: ("error", "canceled"),
    CommitState.CANCELLED: ("error", "canceled"),
}
"""The word for a state on GitHub and Gitea, and the one on GitLab."""


T = TypeVar("T")
_Number = Annotated[int, Meta(ge=1, le=9_999_999)]


class ForgeRefused(GitFailed):
    """The outbound rules refuse the forge's address."""


# The parts of the forges' responses that are used. The decoder skips other fields without creating objects.


class _Project(Struct, gc=False):
    id: int


class _Branch(Struct, gc=False):
    ref: str
    sha: str | None = None
    repo: _Project | None = None


class _PullRequest(Struct, gc=False):
    """A pull request on GitHub or Gitea."""

    number: _Number
    head: _Branch
    base: _Branch

    def convert(self) -> PullRequest:
        is_from_same_repository = self.head.repo is not None and self.head.repo == self.base.repo
        branch = _read_branch(self.head.ref) if is_from_same_repository else ""
        ref = f"refs/pull/{self.number}/head"
        return PullRequest(self.number, _read_branch(self.base.ref), branch, ref, _read_commit(self.head.sha))


class _MergeRequest(Struct, gc=False):
    """A pull request on GitLab."""

    iid: _Number
    source_project_id: int | None
    target_project_id: int
    source_branch: str
    target_branch: str
    sha: str | None

    def convert(self) -> PullRequest:
        is_from_same_repository = self.source_project_id == self.target_project_id
        branch = _read_branch(self.source_branch) if is_from_same_repository else ""
        ref = f"refs/merge-requests/{self.iid}/head"
        return PullRequest(self.iid, _read_branch(self.target_branch), branch, ref, _read_commit(self.sha))


class ForgeClient(NamedTuple):
    """One repository's API."""

    outbound: OutboundRules
    forge: Forge
    token: str
    ca: str

    async def list_pull_requests(self, expected: Set[int] = frozenset()) -> list[PullRequest]:
        """Return all open pull requests, and never a part of them, since the caller takes the others for closed.

        Args:
            expected: The numbers that were open before. If one is missing, the list is read a second time: when a pull
                request is closed between two pages, the later ones move up, and one of them is on neither page.
        """
        try:
            async with asyncio.timeout(LISTING_TIMEOUT_S):
                pull_requests = await self._read_pages()
                if not expected <= pull_requests.keys():
                    pull_requests |= await self._read_pages()
        except TimeoutError:
            raise GitFailed(f"its forge has not listed the pull requests within {LISTING_TIMEOUT_S:g} s") from None
        return list(pull_requests.values())

    async def _read_pages(self) -> dict[int, PullRequest]:
        """Return the open pull requests by number, reading until a page is empty."""
        pull_requests: dict[int, PullRequest] = {}
        # A short page need not be the last, because the server may lower the size.
        for page in range(1, PAGES_MAX + 1):
            items = await self._read_page(page)
            if not items:
                return pull_requests
            # The server may also ignore the size.
            if len(pull_requests) + len(items) > PULL_REQUESTS_MAX:
                raise GitFailed(f"it has more than {PULL_REQUESTS_MAX} open pull requests: close some")
            for item in items:
                pull_request = item.convert()
                pull_requests[pull_request.number] = pull_request
        raise GitFailed(f"it has more than {len(pull_requests)} open pull requests: close some")

    async def _read_page(self, page: int) -> list[_PullRequest] | list[_MergeRequest]:
        # GitHub and GitLab take the size from `per_page`, and Gitea from `limit`.
        query = f"per_page={PAGE_SIZE}&limit={PAGE_SIZE}&page={page}"
        expectation = "list of pull requests"
        if self.forge.kind is ForgeKind.GITLAB:
            body = await self.request(f"/merge_requests?state=opened&{query}")
            return _decode(body, list[_MergeRequest], expectation)
        body = await self.request(f"/pulls?state=open&{query}")
        return _decode(body, list[_PullRequest], expectation)

    async def post_status(self, status: CommitStatus, url: str) -> None:
        """Set the status of a commit. `url` is the address of its stack, or empty."""
        github_state, gitlab_state = FORGE_STATES[status.state]
        state = gitlab_state if self.forge.kind is ForgeKind.GITLAB else github_state
        document = {"state": state, "context": f"swarmlet/{status.stack}", "description": status.describe()}
        if url and status.state is CommitState.DEPLOYED:
            document["target_url"] = url

        # GitLab refuses to change "running" to "running".
        accepted = HTTPStatus.BAD_REQUEST if state == "running" else None
        body = await self.request(f"/statuses/{status.commit}", document, accepted)
        _decode(body, Raw, "response to a status")

    async def request(self, path: str, document: object = None, accepted: int | None = None) -> bytes:
        """Send a GET, or a POST of a document, and return the body. `accepted` is an error status to tolerate."""
        headers = {"Authorization": f"Bearer {split_login(self.token)[1]}", "Content-Type": "application/json"}
        content = None if document is None else json.dumps(document).encode()
        url = self.forge.url + path
        try:
            status, body = await fetch(
                self.outbound,
                url,
                self.ca,
                content,
                headers,
                or_plain=True,
                timeout_s=TIMEOUT_S,
                bytes_max=PAGE_BYTES_MAX,
            )
        except RequestFailed as error:
            kind = ForgeRefused if isinstance(error.__cause__, AddressRefused) else GitFailed
            raise kind(str(error)) from error
        if status >= HTTPStatus.MULTIPLE_CHOICES and status != accepted:
            raise GitFailed(f"{url} responds with status {status}: check the URL and the token's permissions")
        return body


async def detect_forge(outbound: OutboundRules, remote: Remote, token: str, ca: str) -> Forge | None:
    """Return the API that knows a repository and accepts the token, or None."""
    origin = remote.origin
    project = remote.project
    prefix, _, name = project.rpartition("/")
    root, _, owner = f"/{prefix}".rpartition("/")  # Gitea may be served under a path
    candidates = [
        Forge(kind=ForgeKind.GITEA, url=f"{origin}{root}/api/v1/repos/{owner}/{name}"),
        Forge(kind=ForgeKind.GITLAB, url=f"{origin}/api/v4/projects/{quote(project, safe='')}"),
        Forge(kind=ForgeKind.GITHUB, url=f"{origin}/api/v3/repos/{project}"),
    ]
    if remote.host in GITHUB_HOSTS:
        candidates = [Forge(kind=ForgeKind.GITHUB, url=f"{GITHUB_API}/repos/{project}")]

    # The first API that returns the repository wins. A forbidden address ends the search.
    for forge in candidates:
        try:
            body = await ForgeClient(outbound, forge, token, ca).request("")
            _decode(body, _Project, "repository")
        except ForgeRefused:
            raise
        except GitFailed:
            continue
        return forge
    return None


def is_forge_of(forge: Forge, remote: Remote) -> bool:
    """Return whether a forge's API belongs to the web server at a remote's `origin`."""
    api_origin = GITHUB_API if remote.host in GITHUB_HOSTS else remote.origin
    return forge.url.startswith(f"{api_origin}/")


def _decode(body: bytes, kind: type[T], expectation: str) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise GitFailed(f"its forge has sent an invalid {expectation}") from error


def _read_branch(name: str) -> str:
    """Return a branch's name, or "" if it is too long to keep. One such pull request must not fail all others."""
    return name if len(name) <= BRANCH_CHARACTERS_MAX else ""


def _read_commit(text: str | None) -> str:
    """Return a commit's hash, or "" if it is missing or malformed, as it may be after a branch was deleted."""
    return text if text and re.fullmatch(COMMIT_PATTERN, text) else ""
