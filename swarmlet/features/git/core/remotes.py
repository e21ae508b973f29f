"""Repository URLs, and what the leader has read from a repository."""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Self

from swarmlet.errors import ErrorWithStatus, Remedy
from swarmlet.model.ids import is_ip_address, is_metadata_address, is_private_address

BRANCHES = "refs/heads/"
BRANCHES_MAX = 20_000
_USER = r"(?P<user>\w[\w.-]*)@"
_HOST = r"(?P<host>\w[\w.-]*|\[[0-9a-f:]+\])"
_PATH = r"(?P<path>[\w~/][\w./~+%-]*)"
_URL = re.compile(rf"(?P<scheme>https?|ssh)://({_USER})?{_HOST}(:(?P<port>\d{{1,5}}))?/{_PATH}", re.ASCII)
_SCP_LIKE = re.compile(rf"{_USER}{_HOST}:{_PATH}", re.ASCII)


class GitFailed(ErrorWithStatus):
    """A repository or its forge cannot be used."""

    status = 422
    title = "Unprocessable Entity"

    # Optional: no field of a request removes most causes.
    def __init__(self, cause: str, remedy: Remedy | None = None) -> None:
        super().__init__(cause)
        self.attached_remedy = remedy


def refuse_many_branches() -> GitFailed:
    """Return the error for a repository whose branches cannot all be listed."""
    remedy = Remedy("delete some, or follow one branch without previews", "options.branch")
    return GitFailed("the repository has too many branches", remedy)


class Remote(NamedTuple):
    """The parts of a repository's URL."""

    scheme: str
    user: str
    host: str
    port: str
    path: str

    @classmethod
    def parse(cls, url: str) -> Self:
        """Split a URL. Raises `GitFailed` for any other transport, since some read files or run commands."""
        match = _URL.fullmatch(url) or _SCP_LIKE.fullmatch(url)
        # Forges take a token as the user of an HTTP URL, and every reader of the stack sees that URL.
        if match is None or (url.startswith(("http://", "https://")) and match["user"]):
            expected = "https://HOST/PATH, git@HOST:PATH or ssh://git@HOST:PORT/PATH"
            remedy = Remedy("give TOKEN or USER:TOKEN as the token instead", "token")
            raise GitFailed(f"the URL must be {expected}, without a token, password or HTTP user", remedy)
        parts = {"scheme": "ssh", "port": ""} | match.groupdict(default="")
        address = parts["host"].strip("[]")
        if is_metadata_address(address):
            raise GitFailed(f"{address} serves a cloud's credentials: write the repository's host")
        if parts["scheme"] == "http" and not (is_ip_address(address) and is_private_address(address)):
            raise GitFailed("anyone on the way could change the code: use https://, SSH, or a private IP address")
        return cls(**parts)

    @property
    def origin(self) -> str:
        """The server's web address. For SSH it is a guess."""
        if self.scheme == "ssh":
            return f"https://{self.host}"
        port_suffix = f":{self.port}" if self.port else ""
        return f"{self.scheme}://{self.host}{port_suffix}"

    @property
    def project(self) -> str:
        """The repository's name on its forge, such as `owner/shop`."""
        return self.path.strip("/").removesuffix(".git")


def split_login(token: str) -> tuple[str, str]:
    """Return the HTTP user and the access token, given `TOKEN` or `USER:TOKEN`. Most forges accept any user."""
    user, colon, password = token.partition(":")
    return (user, password) if colon else ("oauth2", token)


class PullRequest(NamedTuple):
    """An open pull request."""

    number: int
    base: str
    """The branch that it would be merged into."""
    branch: str
    """The branch that it proposes. Empty if it comes from another repository."""
    ref: str
    """The ref under which the server offers its commit, such as `refs/pull/7/head`."""
    commit: str


class RemoteState(NamedTuple):
    """The result of one poll."""

    branch: str
    heads: Mapping[str, str]
    """Commits by branch name, including `branch`."""
    pull_requests: Sequence[PullRequest] | None = None
    """None if they are unknown, which must not be taken for closed."""


def parse_refs(listing: str, branch: str) -> RemoteState:
    """Read the output of `git ls-remote --symref`. Raises `GitFailed` if the branch, or the default one, is missing."""
    # Counted before they are parsed, which would stall the event loop. Two lines are about HEAD.
    if listing.count("\n") > BRANCHES_MAX + 2:
        raise refuse_many_branches()

    commits_and_names = re.findall(rf"(?m)^([0-9a-f]{{40,64}})\t{BRANCHES}(\S+)$", listing)
    heads = {name: commit for commit, name in commits_and_names}
    default = re.search(rf"(?m)^ref: {BRANCHES}(\S+)\tHEAD$", listing)
    if not branch and default:
        branch = default[1]
    if branch not in heads:
        missing = f"branch {branch}" if branch else "default branch"
        raise GitFailed(f"the repository has no {missing}", Remedy("push it, or follow another", "options.branch"))
    return RemoteState(branch, heads)
