"""Records of the stacks that are deployed automatically from ("follow") a Git branch, and of the commits tried."""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NAME_PATTERN, StackName
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.texts import EncryptedText, PublicKeyMaterial, PublicName

GIT_SOURCES = "git-sources/"
GIT_KEYS = "git-keys/"
GIT_ATTEMPTS = "git-attempts/"
PREVIEW_HOST_VARIABLE = "SWARMLET_PREVIEW_HOST"
GIT_PRINCIPAL_PREFIX = "git:"
COMMIT_PATTERN = r"^([0-9a-f]{40}|[0-9a-f]{64})$"
Text = Annotated[EncryptedText, Field(max_length=1000, pattern=r"^[^\x00-\x1f]*$")]


class ForgeKind(StrEnum):
    """The API of the server that hosts a repository."""

    GITHUB = "github"
    GITLAB = "gitlab"
    GITEA = "gitea"
    """Also Forgejo."""


class Forge(FrozenModel):
    """The API that lists a repository's pull requests and takes commit statuses."""

    kind: ForgeKind
    url: EncryptedText
    """The repository's URL in that API."""


class PreviewOptions(FrozenModel):
    """How pull requests are deployed."""

    count_max: int = Field(default=5, ge=1, le=50)
    ttl_s: float = Field(default=7 * 86_400.0, ge=1, le=365 * 86_400.0)
    """How long a preview is kept after the last push to its pull request."""
    data_from: PublicName | None = Field(default=None, pattern=NAME_PATTERN)
    """The stack whose data, secrets and variables are copied. By default volumes are empty."""
    sanitizer: tuple[Text, ...] = Field(default=(), max_length=64)
    """A service's name, followed by a command that runs there to remove personal data from that copy."""
    shares_secrets: bool = False
    """Previews may have the followed stack's own secrets, which everyone who can push a branch can then read."""

    def may_read_secrets_of(self, stack: str) -> bool:
        """Return whether somebody has chosen to give the previews of a stack that stack's own secrets."""
        return self.shares_secrets or self.data_from == stack

    @property
    def lacks_choice_of_secrets(self) -> bool:
        """Whether previews would get the followed stack's secrets although nobody has chosen that."""
        return self.data_from is None and not self.shares_secrets


class FollowOptions(FrozenModel):
    """The files that a stack follows, and how they are deployed."""

    url: Text
    # The pattern refuses a leading `-`, and the characters that Git forbids in a branch name.
    branch: PublicName = Field(default="", max_length=200, pattern=r"^([^\x00-\x20~^:?*\[\\-][^\x00-\x20~^:?*\[\\]*)?$")
    """Default: the repository's default branch."""
    path: Text = "."
    """The project's directory within the repository."""
    files: tuple[Text, ...] = Field(default=(), max_length=16)
    """The Compose files, relative to `path`. Default: as for `swarmlet deploy`."""
    submodules: tuple[Text, ...] = Field(default=(), max_length=16)
    """The paths of other repositories on the same server that get the token and the deploy key."""
    builds: bool = False
    """Whether images may be built on a node, where a build can become root."""
    rehearses: bool = False
    """Whether a commit is first tried on a copy of the stack (a rehearsal)."""
    check: tuple[Text, ...] = Field(default=(), max_length=64)
    """A service's name, followed by a command that must succeed there in a rehearsal."""
    previews: PreviewOptions | None = None
    ca: EncryptedText = Field(default="", max_length=20_000)
    """The server's CA certificates in PEM. Default: those of the nodes."""


class WaitingCommit(FrozenModel):
    """The newest commit of a branch or pull request, while it is not being deployed."""

    hash: PublicName
    reason: EncryptedText
    needs_approval: bool = False
    """Whether it waits because it is from a fork."""


class GitSource(StoredModel, key=GIT_SOURCES + "{stack}"):
    """The repository that a stack follows. It may exist before the stack, and is deleted with it."""

    stack: StackName
    options: FollowOptions
    token: Ciphertext
    """The access token for HTTPS and for the forge. Its plaintext may be empty."""
    forge: Forge | None = None
    known_hosts: PublicKeyMaterial = ""
    """The SSH server's keys when the stack began to follow it."""
    author: PublicName
    changed_at: float
    """When the source was last configured or resumed. A change of this time deploys the branch again."""
    since_deployment: int = 0
    """The stack's highest deployment number at `changed_at`. A later rollback by hand pauses the automatic deploys."""
    data_from_created: int = 0
    """The store revision that created the stack `PreviewOptions.data_from`.

    It distinguishes that stack from a later one of the same name.
    """
    paused: EncryptedText = ""
    """Why nothing is deployed; empty if it is not paused."""
    approved: tuple[PublicName, ...] = ()
    """The commits of forks that an admin has approved for a preview, newest first."""
    problem: EncryptedText = ""
    """Why the repository or its pull requests cannot be read."""
    status_problem: EncryptedText = ""
    """Why the forge keeps refusing a commit's status. Deploys continue."""
    drift: EncryptedText = ""
    """How the stack differs from the last deployed commit."""
    waiting: dict[PublicName, WaitingCommit] = Field(default_factory=dict)
    """The commits that are not being deployed, keyed by the name of the stack or preview."""


class PrivateGitKeys(FrozenModel):
    """The plaintext of `GitKeys.private`."""

    ssh_key: str = Field(repr=False)
    age_identity: str = Field(repr=False)
    webhook_secret: str = Field(repr=False)


class GitKeys(StoredModel, key=GIT_KEYS + "{stack}"):
    """The keys of a stack that follows, or has followed, a repository. They last as long as the stack."""

    stack: StackName
    deploy_key: PublicKeyMaterial
    age_recipient: PublicKeyMaterial
    private: Ciphertext


class CommitState(StrEnum):
    """The status of a commit, as its forge is told."""

    PENDING = "pending"
    HELD = "held"
    DEPLOYED = "deployed"
    FAILED = "failed"
    ROLLED_BACK = "rolled back"
    SUPERSEDED = "superseded"
    CANCELLED = "cancelled"


class TriedCommit(FrozenModel):
    """A commit, and the deployment that holds its outcome."""

    hash: PublicName
    deployment: int = 0
    """0 until the deployment is opened, which for a preview follows the creation of its clone."""
    failure: EncryptedText = ""
    """Why no deployment could be opened."""
    reported: CommitState | None = None
    """The status that the forge has accepted last."""


class GitAttempt(StoredModel, key=GIT_ATTEMPTS + "{stack}"):
    """What was last tried for a branch or a pull request. Times are Unix times."""

    stack: StackName
    source: StackName
    """The stack that follows the repository."""
    pull_request: int = 0
    """The pull request's number; 0 for the followed branch."""
    ref: PublicName
    commit: TriedCommit
    earlier_commits: tuple[TriedCommit, ...] = ()
    """The replaced commits whose status may still have to be posted, oldest first."""
    inputs: EncryptedText
    """Identifies the options and stored variables that this attempt used, to detect when they change."""
    credential: PublicName = ""
    """The name of the API token that may submit the commit. It identifies the attempt, and is empty after its end."""
    started_at: float
    count: int = 1
    """How often in a row the same commit has been tried with the same inputs."""
    retry_at: float | None = None
    """When the commit is tried again after a transient failure; None if no retry is planned."""
    fingerprint: PublicKeyMaterial = ""
    """A keyed hash of a deploy request. A later commit whose request has the same hash is not submitted."""
    fingerprint_deployment: int = 0
    """The number of the deployment whose request has that hash."""
