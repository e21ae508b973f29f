"""The base class and the shared models of API requests and responses. They need none of the server's libraries."""

from enum import StrEnum
from functools import cache
from typing import Any, Generic, Self, TypeVar

from pydantic import BaseModel, ConfigDict, Field, model_validator

from swarmlet.errors import Remedy
from swarmlet.model.frozen import CheckedModel
from swarmlet.model.losses import Loss

ROOTS_PATH = "/v1/access/roots"


ROOT = "/v1/"
REGISTRY_ROOT = "/v2/"
"""The prefix of the OCI Distribution API, which has its own specification and error format."""
DASHBOARD_ROOT = "/ui/"
"""The prefix of the dashboard's files and private routes."""
DRY_RUN_PREFIX = ROOT + "dry-run/"
"""The prefix under which most write routes have a dry-run twin: see `endpoint.DryRun`."""
REVISION_HEADER = "Swarmlet-Revision"
"""The header that gives the store revision that a `/v1` response read or created."""
USER_HEADER = "Swarmlet-User"
"""The header in which a client of the Unix socket says which person it acts for. It is recorded, and never trusted."""
JSON = "application/json"
JSON_LINES = "application/x-ndjson"
BYTES = "application/octet-stream"
PROBLEM_TYPE = "application/problem+json"
SESSION = "session"
"""Stands for the media type of an endpoint that upgrades the connection instead of responding."""
REQUEST_VALUES_MAX = 50_000
"""The most JSON values in one request body, at any depth."""
T = TypeVar("T")


class ApiModel(CheckedModel):
    """The base class of API models. Unknown fields are ignored."""

    model_config = ConfigDict(extra="ignore", defer_build=True, from_attributes=True)

    @classmethod
    def from_sources(cls, *sources: object, **given: Any) -> Self:
        """Build the model from keyword arguments, taking each other field from the first source that has it.

        Raises:
            TypeError: If a keyword is no field, or a field gets no value. If one of the sources is None, a field
                without a value keeps its default instead.
        """
        fields = cls.model_fields.keys()
        if not given.keys() <= fields:
            raise TypeError(f"{cls.__name__} has no field {', '.join(given.keys() - fields)}")

        # `given` collects the field values: first the keyword arguments, then what each source adds.
        for source in sources:
            source_type: type = type(source)
            missing = (
                name for name in _candidate_fields(cls, source_type) if name not in given and hasattr(source, name)
            )
            given |= {name: getattr(source, name) for name in missing}
        unfilled = fields - given.keys() - LossReport.model_fields.keys()  # the server adds the losses to a reply
        if unfilled and all(source is not None for source in sources):
            raise TypeError(f"no source has these fields of {cls.__name__}: {', '.join(unfilled)}")
        return cls(**given)


@cache
def _candidate_fields(view: type[BaseModel], source: type) -> tuple[str, ...]:
    """Return the names of the `view` model's fields that objects of the type `source` may have.

    The result is cached, because `hasattr` on a pydantic model is slow for a missing attribute.
    """
    if not issubclass(source, BaseModel):
        return tuple(view.model_fields)
    return tuple(name for name in view.model_fields if name in source.model_fields or hasattr(source, name))


class RequestModel(ApiModel):
    """The base class of request bodies. Unknown fields are rejected."""

    model_config = ConfigDict(extra="forbid")

    @model_validator(mode="before")
    @classmethod
    def _limit_values(cls, data: object) -> object:
        """Reject a body with too many values. A few MiB hold millions, and each could cause an error of its own."""
        values = [data]
        # A breadth-first walk: the list grows by each container's children while it is iterated.
        for value in values:
            if isinstance(value, dict | list):
                values += value.values() if isinstance(value, dict) else value
            if len(values) > REQUEST_VALUES_MAX:
                raise ValueError(f"a request may have at most {REQUEST_VALUES_MAX:,} values")
        return data


class Listing(ApiModel, Generic[T]):
    """A list of objects and the store revision at which they were read."""

    revision: int
    items: list[T]


class LossReport(ApiModel):
    """The base class of the replies and plans of requests that can lose something."""

    lost: list[Loss] = Field(default_factory=list, exclude_if=lambda losses: not losses)
    """What a destructive request has discarded, or what it would discard. Absent if that is nothing."""


class WriteReply(LossReport):
    """The store revision after a write."""

    revision: int


class KeyView(ApiModel):
    """The metadata of a key in the store."""

    key: str
    size_bytes: int
    created_revision: int
    revision: int
    """The revision of the key's last write."""


class KeyListing(ApiModel):
    """One page of keys."""

    revision: int
    items: list[KeyView]
    more: bool
    """True if there are more keys: request again with this page's last key as `after`."""


class RefusalView(ApiModel):
    """One reason why a change was rejected."""

    rule: str
    """A machine-readable code, such as `port-taken`."""
    object: str
    """The store key of the affected object, such as `services/shop.web`."""
    detail: str
    """A human-readable message with the location, cause and remedy."""
    key: str = ""
    """The rejected setting, as a Compose key."""
    file: str | None = None
    line: int | None = None
    column: int | None = None


class ProblemType(StrEnum):
    """The errors that clients need to tell from others with the same status."""

    OTHER = "about:blank"
    UNKNOWN_ROUTE = "urn:swarmlet:unknown-route"
    NO_LOG_YET = "urn:swarmlet:no-log-yet"
    ONLY_COPY = "urn:swarmlet:only-copy"
    LOSSES_CHANGED = "urn:swarmlet:losses-changed"


class RemedyView(ApiModel):
    """The next step after an error: another value for a field of the request, or a command."""

    text: str
    """What to do, in words that name no option or control."""
    field: str = ""
    """The dotted path in the request's body, or the name of a query parameter."""
    value: bool | str | None = None
    """The value to give that field. Null if the user must choose it."""
    command: str = ""
    """For a step that no field of the request can take."""

    def to_remedy(self) -> Remedy:
        """Return the value that errors carry."""
        return Remedy(self.text, self.field, self.value, self.command)


class Problem(ApiModel):
    """An error response (RFC 9457). `line` and `column` are set if the error has a location in a file."""

    type: str = ProblemType.OTHER.value
    """A `ProblemType` if clients treat this error specially."""
    title: str
    status: int
    detail: str
    """The cause and the next step."""
    cause: str | None = None
    """`detail` without `field` and `remedy`. Set if either is."""
    field: str | None = None
    """The dotted path of the request's field whose value is invalid."""
    remedy: RemedyView | None = None
    file: str | None = None
    line: int | None = None
    column: int | None = None
    safe_to_retry: bool | None = None
    """True with status 503 if the request certainly had no effect and can be retried on any node."""
    refusals: list[RefusalView] | None = None
    """All reasons why a change was rejected. The status and location are those of the first."""
    lost: list[Loss] | None = None
    """What a destructive request would discard, if it was rejected because of that."""

    @property
    def is_unknown_route(self) -> bool:
        """Whether the agent has no such path or method, as opposed to no such object."""
        return self.type == ProblemType.UNKNOWN_ROUTE


class RaftRole(StrEnum):
    """A node's role in the Raft group."""

    LEADER = "leader"
    VOTER = "voter"
    LEARNER = "learner"
    NONE = "none"
    """Not, or not yet, in the Raft configuration."""


class ApiRootsView(ApiModel):
    """The CA roots that verify the API's certificate."""

    certificates: list[str]
    """The root certificates in PEM."""


class EncryptedSecretValue(RequestModel):
    """An envelope-encrypted secret value."""

    text: str = Field(repr=False)
    """The value, encrypted with its own data key, in base64."""
    keys: dict[str, str] = Field(repr=False)
    """The data key, wrapped for each public key, in base64."""
