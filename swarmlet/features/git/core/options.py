"""Apply the changes of a request to the options with which a stack follows its repository."""

from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from swarmlet.errors import Remedy
from swarmlet.features.git.core.remotes import GitFailed
from swarmlet.features.git.endpoints import OptionChanges, PreviewChanges
from swarmlet.model.git import FollowOptions, PreviewOptions
from swarmlet.model.validation_faults import describe_validation_error


def merge_options(present: FollowOptions | None, changes: OptionChanges) -> FollowOptions:
    """Return the options after a request. Raises `GitFailed` or `InvalidField`."""
    fields = _merge_fields(dict(present or ()), changes.model_dump(exclude={"previews"}))
    if "url" not in fields:
        raise GitFailed("the stack needs a repository", Remedy("give its URL", "options.url"))
    if changes.rehearses is False and changes.check is None:
        fields.pop("check", None)  # it runs only in a rehearsal

    if changes.previews is False:
        fields.pop("previews", None)
    elif changes.previews is not None:
        fields["previews"] = _merge_previews(present.previews if present else None, changes.previews)

    try:
        return FollowOptions.model_validate(fields)
    except ValidationError as error:
        raise describe_validation_error(error, within="options") from None


def _merge_previews(present: PreviewOptions | None, changes: PreviewChanges) -> dict[str, Any]:
    if present is None and not changes.enables:
        raise GitFailed(
            "previews are off", Remedy("switch them on to set their options", "options.previews.enables", True)
        )
    fields = _merge_fields(dict(present or ()), changes.model_dump(exclude={"enables"}))
    if changes.data_from == "" and changes.sanitizer is None:
        fields.pop("sanitizer", None)  # it runs only on copied data
    return fields


def _merge_fields(present: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields after some changes, where None keeps a field and an empty value removes it."""
    fields = dict(present)
    for name, value in changes.items():
        if value:
            fields[name] = tuple(value) if isinstance(value, list) else value
        elif value is not None:
            fields.pop(name, None)
    return fields
