"""Endpoints that search catalogues of templates, and install a template as a stack."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.endpoint import DryRun, Endpoint, in_any_stack, in_stack
from swarmlet.api.schema import ApiModel, RemedyView, RequestModel, WriteReply
from swarmlet.api.schema.stacks import DeployReply, PlanView
from swarmlet.features.templates.core.catalogue import Template, TemplateFormat
from swarmlet.model.access import Permission
from swarmlet.model.warnings import WarningText

TIMEOUT_S = 600.0
DOMAIN_PATTERN = r"^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*)?$"

Source = Annotated[str, Field(max_length=400)]


class SearchRequest(RequestModel):
    """A request to list templates. The node fetches the catalogues, unless it has done so in the last hour."""

    words: list[Annotated[str, Field(max_length=100)]] = Field(default_factory=list, max_length=20)
    """Each must occur in a template's id, description or tags. Empty means all templates."""
    source: Source = ""
    """The HTTPS URL of a public Git repository. Default: the catalogues of Coolify and Dokploy.

    Any other needs the permission `administer` in some stack.
    """


class TemplateView(ApiModel):
    """A template. Its texts come from its catalogue, and are not checked."""

    id: str
    """`FORMAT/NAME`."""
    name: str
    format: TemplateFormat
    description: str
    tags: list[str]
    documentation: str
    """An HTTP or HTTPS URL, or empty."""
    stack: str
    """The suggested name of its stack."""
    source: str
    commit: str
    licence: str
    """The first lines of the catalogue's licence. Empty if it has none."""


class SearchReply(ApiModel):
    """The templates that match a search."""

    templates: list[TemplateView]
    warnings: list[WarningText] = Field(default_factory=list)
    """Why a catalogue is missing. If all are, the request fails."""


class InstallRequest(RequestModel):
    """A request to convert a template, store its variables and deploy it."""

    template: Annotated[str, Field(max_length=200)] | Template
    """The id of a template in `source`, or a template that the client has read."""
    source: Source = ""
    """As for a search."""
    commit: str = Field(default="", max_length=64)
    """Refuse the request unless the template is from this commit. Send the one that the user has reviewed."""
    domain: str = Field(default="", max_length=180, pattern=DOMAIN_PATTERN)
    """The host name of its route. Further routes get names below it. Default: see the reply."""
    values: dict[Annotated[str, Field(max_length=100)], Annotated[str, Field(max_length=16_384)]] = Field(
        default_factory=dict, max_length=200, repr=False
    )
    """Values for its settings, by name. They become stored variables."""


class TemplateSettingView(ApiModel):
    """A value that the user may or must give."""

    name: str
    default: str
    """The template's own value. It may refer to stored variables."""
    is_missing: bool
    """Whether the installation needs a value, and has none."""
    is_secret: bool
    """Whether its name suggests a credential, so that a form should hide the input."""


class GeneratedView(ApiModel):
    """A stored variable with a random value, such as a password."""

    name: str
    uses: list[str]
    """The environment variables that get it, as `NAME in SERVICE`."""


class NeededExceptionView(ApiModel):
    """A policy exception that a template needs. An installation never grants one."""

    reasons: list[str]
    command: str
    """The command with which an admin grants it."""


class InstallReply(WriteReply):
    """What a template needs and does. Only a dry run gets this reply with unmet needs: an installation fails."""

    template: TemplateView
    is_ready: bool = False
    """Whether it can be installed: no setting is missing, and there are no `exceptions` and no `obstacles`."""
    obstacles: list[str] = Field(default_factory=list)
    """Why it cannot run. The other fields may then be empty."""
    remedy: RemedyView | None = None
    """The field of the request that removes an obstacle, if one does."""
    exceptions: list[NeededExceptionView] = Field(default_factory=list)
    settings: list[TemplateSettingView] = Field(default_factory=list)
    notes: list[str] = Field(default_factory=list)
    """Sentences to show before installing: published ports, and what was left out."""
    domain: str
    urls: list[str] = Field(default_factory=list)
    images: dict[str, str] = Field(default_factory=dict)
    """By service."""
    generated: list[GeneratedView] = Field(default_factory=list)
    files: dict[str, str] = Field(default_factory=dict, repr=False)
    """The project's files by relative path, beginning with `compose.yaml`. They have no stored value."""
    plan: PlanView | None = None
    """Only for a dry run that is ready."""
    deployment: DeployReply | None = None
    """Null for a dry run."""


SEARCH_TEMPLATES = Endpoint(
    "POST /v1/templates/search",
    in_any_stack(Permission.DEPLOY),
    body=SearchRequest,
    reply=SearchReply,
    timeout_s=TIMEOUT_S,
)
INSTALL_TEMPLATE = Endpoint(
    "POST /v1/stacks/{stack}/template",
    in_stack(Permission.DEPLOY),
    body=InstallRequest,
    reply=InstallReply,
    dry_run=DryRun.REPLY,
    timeout_s=TIMEOUT_S,
)
"""Repeating it replaces no stored value."""
