"""The messages between the leader and the sandbox, in which one *run* checks out, builds and submits a commit."""

from pydantic import Field

from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.git import FollowOptions

RUN_TIMEOUT_S = 3600.0
SUMMARY_CHARACTERS_MAX = 300


class RunRequest(FrozenModel):
    """The file from which the sandbox learns its work."""

    options: FollowOptions
    stack: str
    source: str
    """The stack that follows the repository. It differs from `stack` for a preview."""
    deployment: int
    """The deployment that the leader has opened."""
    opened_at: float
    ref: str
    commit: str
    api: str
    """The address of the leader's API on loopback."""
    token: str = Field(repr=False)
    age_recipient: str
    fingerprint_key: str = Field(repr=False)
    fingerprint: str = ""
    """The hash of the last successful deploy request, or empty. A commit with the same hash is not submitted."""
    rehearses: bool = False
    default_host: str = ""
    """The host name for a repository that has only a Dockerfile. Empty if the cluster has no domain."""
    services: tuple[str, ...] = ()
    """The names of the stack's present services."""
    variables: dict[str, str] = Field(default_factory=dict)

    @property
    def may_decrypt(self) -> bool:
        """Whether the run gets the key to the followed stack's SOPS files. A preview needs the user's consent."""
        previews = self.options.previews
        return self.stack == self.source or (previews is not None and previews.may_read_secrets_of(self.source))


class RunResult(FrozenModel):
    """The last line of the sandbox's output."""

    outcome: DeploymentStatus | None
    """The status with which the leader ends the deployment. None if it was submitted, so that the cluster drives it."""
    summary: str = ""
    """Every reader of the stack sees it, so it never quotes a file."""
    is_transient: bool = False
    """Whether the same commit may succeed later."""
    fingerprint: str = ""
    message: str = ""
    commit_author: str = ""
