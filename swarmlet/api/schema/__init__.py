"""What the API says and takes, as typed values. Nothing here needs the server's libraries."""

from functools import cache
from typing import Any, Generic, Self, TypeVar

from pydantic import BaseModel, ConfigDict

ROOT = "/v1/"
DRY_RUNS = ROOT + "dry-run/"
"""Below it are the same paths for most changes: see `requests.ApiRoutes.definitions`."""
REVISION_HEADER = "Swarmlet-Revision"
"""On every answer under /v1: the store revision it was derived from or that it made."""
PROBLEM_TYPE = "application/problem+json"
T = TypeVar("T")


class Schema(BaseModel):
    model_config = ConfigDict(extra="ignore", defer_build=True, from_attributes=True)

    @classmethod
    def of(cls, *sources: object, **given: Any) -> Self:
        """What is given, and every other field from the first of the sources that has it. None has nothing."""
        for source in sources:
            kind: type = type(source)
            missing = (name for name in _possible(cls, kind) if name not in given and hasattr(source, name))
            given |= {name: getattr(source, name) for name in missing}
        return cls(**given)


@cache
def _possible(view: type[BaseModel], source: type) -> tuple[str, ...]:
    """The view's fields that such a source may have. Asking a model for one that it lacks took most of a listing."""
    if not issubclass(source, BaseModel):
        return tuple(view.model_fields)
    return tuple(name for name in view.model_fields if name in source.model_fields or hasattr(source, name))


class Request(Schema):
    """What somebody asks for: a field that is unknown here is refused, not passed over."""

    model_config = ConfigDict(extra="forbid")


class Listing(Schema, Generic[T]):
    revision: int
    items: list[T]


class WriteReply(Schema):
    revision: int


class KeyView(Schema):
    """A key of the store."""

    key: str
    size_bytes: int
    created_revision: int
    revision: int
    """Of its last modification: what a conditional write has to name."""
    is_lost: bool = False
    """No node can open its value, as after `cluster restore --without-secrets`."""


class KeyListing(Schema):
    revision: int
    items: list[KeyView]
    more: bool
    """There are further keys: ask again with `after` and the last key of this page."""


class RefusalView(Schema):
    """One thing that speaks against a change."""

    rule: str
    """A word for programs: `port-taken`."""
    object: str
    """What would change, as its key in the store: `services/shop.web`."""
    detail: str
    """For people: the place, the cause, and what to write or to do instead."""
    key: str = ""
    """What of the object is refused, as a Compose file calls it."""
    file: str | None = None
    line: int | None = None
    column: int | None = None


class Problem(Schema):
    """RFC 9457. `line` and `column` are there when the problem has a place in a file."""

    type: str = "about:blank"
    title: str
    status: int
    detail: str
    file: str | None = None
    line: int | None = None
    column: int | None = None
    revision: int | None = None
    """The object's present revision, 0 where there is none: when a write was meant for another one."""
    nothing_done: bool | None = None
    """True with 503 where that is certain: sent again, to any peer, it can't be done twice."""
    refusals: list[RefusalView] | None = None
    """All that speaks against a change of what is agreed; the status and the place are the first one's."""
