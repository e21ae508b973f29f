"""The APIs of GitHub, GitLab and Gitea: open pull requests and commit statuses.

Sources: https://docs.github.com/rest/pulls/pulls, https://docs.github.com/rest/commits/statuses,
https://docs.gitlab.com/api/merge_requests/, https://docs.gitlab.com/api/commits/ and https://docs.gitea.com/api/.
All functions raise `GitFailed`. Its text quotes no response, since the user chooses the server.
"""

import json
import re
from contextlib import suppress
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import quote

from swarmlet._util.https import HttpsFailed, https_request
from swarmlet.features.git.core.remotes import GitFailed, PullRequest, Remote, split_login
from swarmlet.model.git import COMMIT_PATTERN, Forge, ForgeKind, GitRun, GitRunState

PAGES_MAX, PAGE_SIZE, PAGE_BYTES_MAX, TIMEOUT_S = 20, 50, 8 << 20, 20.0
STATUSES = {
    GitRunState.RUNNING: ("pending", "running", "Deploying"),
    GitRunState.WAITING: ("pending", "running", "Waiting for a person"),
    GitRunState.SUCCEEDED: ("success", "success", "Deployed"),
    GitRunState.FAILED: ("failure", "failed", "Failed"),
    GitRunState.CANCELLED: ("error", "canceled", "Cancelled"),
}
"""The states on GitHub or Gitea and on GitLab, and the description. A status may be public, so it names no cause."""


class ForgeClient(NamedTuple):
    """One repository's API."""

    forge: Forge
    token: str
    ca: str

    async def list_pull_requests(self) -> list[PullRequest]:
        """Return all open pull requests."""
        is_gitlab, found = self.forge.kind is ForgeKind.GITLAB, list[PullRequest]()
        path = "/merge_requests?state=opened" if is_gitlab else "/pulls?state=open"
        # A short page need not be the last, because the server may lower the size.
        for page in range(1, PAGES_MAX + 1):
            items = await self.request(f"{path}&per_page={PAGE_SIZE}&limit={PAGE_SIZE}&page={page}")
            if items == []:
                return found
            try:
                found += [_read_merge_request(item) if is_gitlab else _read_pull_request(item) for item in items]
            except (LookupError, TypeError, ValueError, AttributeError, OverflowError) as error:
                raise GitFailed("its forge has sent an invalid list of pull requests") from error
        raise GitFailed(f"it has more than {len(found)} open pull requests")

    async def post_status(self, run: GitRun) -> None:
        """Set the status of a run's commit."""
        state, gitlab_state, description = STATUSES[run.state]
        is_gitlab, is_live = self.forge.kind is ForgeKind.GITLAB, run.state is GitRunState.SUCCEEDED
        status = {
            "state": gitlab_state if is_gitlab else state,
            "context": f"swarmlet/{run.stack}",
            "description": description if is_live else f"{description}: see 'swarmlet stack git {run.stack}'",
            **({"target_url": run.url} if run.url and is_live else {}),
        }
        # GitLab refuses to change "running" to "running".
        accepted = HTTPStatus.BAD_REQUEST if status["state"] == "running" else None
        await self.request(f"/statuses/{run.commit}", status, accepted)

    async def request(self, path: str, document: object = None, accepted: int | None = None) -> Any:
        """Send a GET, or a POST of a document, and return the JSON response."""
        headers = {"Authorization": f"Bearer {split_login(self.token)[1]}", "Content-Type": "application/json"}
        content, url = None if document is None else json.dumps(document).encode(), self.forge.url + path
        try:
            status, body = await https_request(
                url, self.ca, content, headers, or_plain=True, timeout_s=TIMEOUT_S, bytes_max=PAGE_BYTES_MAX
            )
            if status >= HTTPStatus.MULTIPLE_CHOICES and status != accepted:
                raise GitFailed(f"{url} responds with status {status}: check the URL and the token's permissions")
            return json.loads(body)
        except HttpsFailed as error:
            raise GitFailed(str(error)) from error
        except (ValueError, RecursionError) as error:
            raise GitFailed(f"{url} does not respond with JSON") from error


async def detect_forge(remote: Remote, token: str, ca: str) -> Forge | None:
    """Return the API that knows a repository and accepts the token, or None."""
    origin, project = remote.origin, remote.project
    prefix, _, name = project.rpartition("/")
    root, _, owner = f"/{prefix}".rpartition("/")  # Gitea may be served under a path
    candidates = [
        Forge(kind=ForgeKind.GITEA, url=f"{origin}{root}/api/v1/repos/{owner}/{name}"),
        Forge(kind=ForgeKind.GITLAB, url=f"{origin}/api/v4/projects/{quote(project, safe='')}"),
        Forge(kind=ForgeKind.GITHUB, url=f"{origin}/api/v3/repos/{project}"),
    ]
    if remote.host in ("github.com", "ssh.github.com"):
        candidates = [Forge(kind=ForgeKind.GITHUB, url=f"https://api.github.com/repos/{project}")]
    for forge in candidates:
        with suppress(GitFailed):
            if isinstance(repository := await ForgeClient(forge, token, ca).request(""), dict) and "id" in repository:
                return forge
    return None


def _read_pull_request(item: dict[str, Any]) -> PullRequest:
    number, head, base = int(item["number"]), item["head"], item["base"]
    is_own = head["repo"] is not None and head["repo"]["id"] == base["repo"]["id"]
    branch = str(head["ref"]) if is_own else ""
    return PullRequest(number, str(base["ref"]), branch, f"refs/pull/{number}/head", _read_commit(head["sha"]))


def _read_merge_request(item: dict[str, Any]) -> PullRequest:
    number, is_own = int(item["iid"]), item["source_project_id"] == item["target_project_id"]
    branch, ref = str(item["source_branch"]) if is_own else "", f"refs/merge-requests/{number}/head"
    return PullRequest(number, str(item["target_branch"]), branch, ref, _read_commit(item["sha"]))


def _read_commit(text: str | None) -> str:
    """Return a commit's hash. A pull request whose branch was deleted may have none."""
    return text if text and re.fullmatch(COMMIT_PATTERN, text) else ""
