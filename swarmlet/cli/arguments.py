"""Parse and validate command-line arguments: durations, timestamps and request options."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime

import typer
from pydantic import ValidationError

from swarmlet.client.calls import ModelT
from swarmlet.client.remedies import format_with_option
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.model.quantities import BadQuantity, parse_duration_or_days_s
from swarmlet.model.validation_faults import describe_validation_error

OPTION_BY_FIELD = {
    "cap_add": "--cap-add", "client_id": "--client-id", "csr": "--csr", "duration_s": "--for (seconds)",
    "labels": "--label", "overlap_s": "--overlap (seconds)", "password": "--password-file", "permissions": "--allow",
    "scopes": "--scope", "sender": "--from", "stacks": "--stack", "to": "--to", "ttl_s": "--ttl (seconds)",
    "user": "--user", "uses": "--uses", "stack": "--stack", "replicas": "--replicas",
}  # fmt: skip
"""Command-line options, by the request field that they set."""
FORMAT_HINTS = {
    "registry": "expected a host and an optional path, like ghcr.io/acme",
    "issuer": "expected a URL that begins with https://",
    "name": "use lower-case letters, digits and '-'",
    "stacks": "expected one name or pattern, like 'shop-*'; repeat the option for more",
}
"""Hints shown instead of a field's regular expression when validation fails."""


class InvalidArgument(SwarmletError):
    """A command-line argument is malformed."""

    def __init__(self, argument: str, examples: str) -> None:
        super().__init__(f"'{argument}' is not valid: expected {examples}")


def parse_duration_s(argument: str) -> float:
    """Parse a duration into seconds. A bare number is seconds; unlike in Compose files, days (`7d`) are allowed."""
    try:
        lacks_unit = argument[-1:].isdecimal()
        return parse_duration_or_days_s(f"{argument}s" if lacks_unit else argument)
    except BadQuantity as error:
        raise InvalidArgument(argument, "a duration like 90s, 5m or 1h, of 365d at most") from error


def declare_timeout(help_text: str) -> object:
    """Return a `--timeout` option that takes a duration and gives seconds."""
    return typer.Option(
        "--timeout", metavar="DURATION", help=help_text, parser=lambda argument: parse_duration_s(str(argument))
    )


def parse_timestamp(argument: str, now: float) -> float:
    """Parse a duration ago or an ISO timestamp into Unix time. The default time zone is the local one."""
    if re.fullmatch(r"[0-9]{10}(\.[0-9]+)?", argument):  # a Unix time, as Docker accepts
        return float(argument)
    # The cluster's messages end their times with "UTC", and users copy them.
    timestamp = re.sub(r" UTC$", "+00:00", argument)
    with suppress(ValueError):
        return max(datetime.fromisoformat(timestamp).timestamp(), 0.0)

    duration = argument.removesuffix(" ago")
    if spelled_out := re.fullmatch(r"(\d+) (second|sec|minute|min|hour|day)s?", duration):
        count, unit = spelled_out.groups()
        # The unit's first letter is its abbreviation: "5 minutes" becomes "5m".
        duration = count + unit[0]
    try:
        return now - parse_duration_s(duration)
    except InvalidArgument as error:
        raise InvalidArgument(argument, "a duration like 90s, 5m or 1h, or a time like 2026-01-31T12:00") from error


@contextmanager
def translate_validation_errors() -> Iterator[None]:
    """Convert a request's validation error into `ActionFailed`, naming the invalid option but not its value."""
    try:
        yield
    except ValidationError as error:
        fault = describe_validation_error(error)
        # In the path to the invalid field, prefer a field that corresponds to a command-line option.
        path = [part for part in fault.location if isinstance(part, str)]
        known_field = next((part for part in path if part in OPTION_BY_FIELD), None)
        last_field = path[-1] if path else ""
        field = known_field or last_field
        why = format_with_option(fault.reason, fault.attached_remedy) if fault.attached_remedy else fault.reason
        if error.errors()[0]["type"] == "string_pattern_mismatch":
            why = FORMAT_HINTS.get(field, why)
        raise ActionFailed("BadOption", f"{OPTION_BY_FIELD.get(field, field)}: {why}" if field else why) from None


def build_validated_request(kind: type[ModelT], **fields: object) -> ModelT:
    """Build a request from options, using the defaults for those that are None. Raises `ActionFailed` if invalid."""
    with translate_validation_errors():
        return kind(**{name: value for name, value in fields.items() if value is not None})
