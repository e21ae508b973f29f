"""Endpoints for stacks that follow a Git repository.

Following gives a repository a lasting right to deploy, so, like issuing a token, it needs an admin of the stack.
"""

from typing import Literal

from pydantic import Field

from swarmlet.api.endpoint import ANONYMOUS, DryRun, Endpoint, filtered_listing, in_stack
from swarmlet.api.schema import ApiModel, RequestModel, WriteReply
from swarmlet.model.access import Permission
from swarmlet.model.git import COMMIT_PATTERN, FollowOptions


class PreviewChanges(RequestModel):
    """Changes to `PreviewOptions`. Null keeps an option, and an empty value restores its default."""

    enables: bool = True
    """False refuses the request if previews are off, instead of switching them on."""
    count_max: int | None = None
    ttl_s: float | None = None
    data_from: str | None = None
    sanitizer: list[str] | None = None
    shares_secrets: bool | None = None


class OptionChanges(RequestModel):
    """Changes to `FollowOptions`. Null keeps an option, and an empty value (false, 0, "", []) restores its default."""

    url: str | None = None
    """Required at first, and with a token."""
    branch: str | None = None
    path: str | None = None
    files: list[str] | None = None
    submodules: list[str] | None = None
    builds: bool | None = None
    rehearses: bool | None = None
    check: list[str] | None = None
    previews: PreviewChanges | Literal[False] | None = None
    ca: str | None = None


class FollowRequest(RequestModel):
    """A request to follow a repository, or to change some of the options."""

    options: OptionChanges
    token: str | None = Field(default=None, pattern=r"^[!-~]{0,1000}$", repr=False)
    """`TOKEN` or `USER:TOKEN`, for HTTPS and the forge's API. An empty one removes the stored token.

    Null keeps it. A new URL, submodule or CA, and `forge_url`, are then refused.
    """
    forge_url: str | None = Field(default=None, max_length=1000)
    """The repository's web address. Default: derived from its URL."""
    checks_access: bool = True
    """False also accepts an HTTP repository that cannot be read now, such as one that does not exist yet."""


class FollowReply(WriteReply):
    """What the repository's owner must set up."""

    options: FollowOptions
    """All options as they are now."""
    deploy_key: str
    age_recipient: str
    webhook_path: str
    webhook_url: str
    """Empty if the API of the node that has answered cannot be reached from other machines."""
    webhook_secret: str = Field(repr=False)
    host_keys: list[str]
    """The fingerprints of the SSH server's keys, which are trusted from now on."""
    forge: str
    """The kind of forge that gets commit statuses; empty if none does."""


class ForkApprovalRequest(RequestModel):
    """A request to let a fork's commit run as a preview."""

    commit: str = Field(pattern=COMMIT_PATTERN)
    """The whole hash, since a prefix can be forged."""


class FollowView(ApiModel):
    """A stack that follows a branch, or a preview that follows a pull request."""

    stack: str
    source: str
    """The stack whose options apply."""
    repository: str
    ref: str = ""
    commit: str = ""
    """The commit that was tried last."""
    deployment: int = 0
    """The number of that commit's deployment in the history of `stack`; 0 if it has none."""
    state: str
    """That deployment's status, or `paused`, `failing` (to reach the server), `waiting` or `expired`."""
    remarks: list[str] = Field(default_factory=list)
    unapproved_commit: str = ""
    """The fork's commit that waits for approval, if any."""
    started_at: float | None = None
    url: str = ""

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.stack


class FollowDetails(FollowView):
    """The options, the public keys and the log of the last deployment."""

    options: FollowOptions
    has_token: bool
    """Whether an access token is stored."""
    deploy_key: str
    age_recipient: str
    output: str
    """The end of that log."""


LIST_FOLLOWS = filtered_listing("/v1/follows", FollowView, lambda view: view.source)
GET_FOLLOW = Endpoint("GET /v1/stacks/{stack}/git", in_stack(Permission.INSPECT), reply=FollowDetails)
FOLLOW = Endpoint(
    "PUT /v1/stacks/{stack}/git",
    in_stack(Permission.ADMINISTER),
    body=FollowRequest,
    reply=FollowReply,
    dry_run=DryRun.PLAN,
    destroys=True,
    timeout_s=120.0,
)
UNFOLLOW = Endpoint("DELETE /v1/stacks/{stack}/git", in_stack(Permission.DEPLOY), dry_run=DryRun.PLAN, destroys=True)
PAUSE = Endpoint("POST /v1/stacks/{stack}/git/pause", in_stack(Permission.DEPLOY), dry_run=DryRun.PLAN)
RESUME = Endpoint("POST /v1/stacks/{stack}/git/resume", in_stack(Permission.DEPLOY), dry_run=DryRun.PLAN)
APPROVE = Endpoint(
    "POST /v1/stacks/{stack}/git/approvals",
    in_stack(Permission.ADMINISTER),
    body=ForkApprovalRequest,
    dry_run=DryRun.PLAN,
)
WEBHOOK = Endpoint("POST /v1/stacks/{stack}/git/webhook", ANONYMOUS)
