"""Turns pydantic's validation errors into sentences for people, for the API and the CLI alike.

No sentence quotes the value, which may be a secret.
"""

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN

SENTENCES = {
    "missing": "it is required",
    "extra_forbidden": "there is no such field",
    "json_invalid": "the request is not valid JSON ({error})",
    "string_too_short": "it must have at least {min_length:,} characters",
    "string_too_long": "it must have at most {max_length:,} characters",
    "too_short": "it must have at least {min_length:,} items",
    "too_long": "it must have at most {max_length:,} items",
    "int_parsing": "it must be an integer",
    "int_from_float": "it must be an integer",
    "float_parsing": "it must be a number",
    "bool_parsing": "it must be true or false",
}
"""By pydantic's type of error. Its own messages for the other types only need another subject."""
_NAME = "have at most 63 lower-case letters, digits, - and _, and begin and end with a letter or a digit"
_SERVICE_NAME = "be a service's name, of at most 63 letters, digits, dots, - and _"
_WORD = "have only printable ASCII characters, and no spaces"
_ONE_LINE = "be one line, without control characters"
_ABSOLUTE_PATH = "be an absolute path"
_COMMIT = "be a commit's hash, in lower-case hexadecimal digits"
_HOST_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
PATTERNS = {
    NAME_PATTERN: _NAME,
    f"^$|{NAME_PATTERN}": _NAME,
    SERVICE_NAME_PATTERN: _SERVICE_NAME,
    f"^$|{SERVICE_NAME_PATTERN}": _SERVICE_NAME,
    r"^[a-z0-9_*-]{1,63}$": "be one stack's name, or a pattern like 'shop-*'",
    r"^[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}$": "have at most 63 letters, digits and ._@-, and begin with a letter or digit",
    r"^[A-Za-z0-9][A-Za-z0-9._-]{0,99}$": "have at most 100 letters, digits and ._-, and begin with a letter or digit",
    r"^[A-Za-z0-9][A-Za-z0-9._/-]{0,127}$": "have at most 128 letters, digits and ._/-, and begin with none of ._/-",
    r"^[A-Za-z0-9_.-]{1,64}$": "have 1 to 64 letters, digits, dots, - and _",
    r"^[A-Za-z0-9_.:-]{0,128}$": "be a user's name or number, optionally followed by a colon and a group",
    r"^[A-Za-z0-9*._:-]*$": "have only letters, digits and *._:-",
    r"^[a-z0-9-]*$": "have only lower-case letters, digits and -",
    r"^[\w-]*$": "have only letters, digits, - and _",
    r"^[\w./-]+$": "have only letters, digits and ._/-",
    r"^[A-Z_]{1,32}$": "be a capability's name, like NET_ADMIN",
    r"^[ -~]*$": "be one line of printable ASCII characters",
    r"^[!-~]*$": _WORD,
    r"^[!-~]+$": f"not be empty, and {_WORD}",
    r"^[!-~]{1,200}$": "have 1 to 200 printable ASCII characters, and no spaces",
    r"^[!-~]{1,512}$": "have 1 to 512 printable ASCII characters, and no spaces",
    r"^[!-~]{0,1000}$": "have at most 1,000 printable ASCII characters, and no spaces",
    r"^[!-9;-~]*$": "have only printable ASCII characters, and no spaces or colons",
    r"^[^:\x00-\x1f]+$": "not be empty, and have no colons or control characters",
    r"^[^\x00]*$": "have no NUL character",
    r"^[^\x00=]+$": "not be empty, and have no = or NUL character",
    r"^[^\x00-\x1f]*$": _ONE_LINE,
    r"^[^\x00-\x1f\x7f]*$": _ONE_LINE,
    r"^/[^\x00]*$": _ABSOLUTE_PATH,
    r"^(/[^\x00]*)?$": _ABSOLUTE_PATH,
    rf"^({_HOST_LABEL}(\.{_HOST_LABEL})*)?$": "be a host name in lower case like app.example.org, without https://",
    r"^https://[A-Za-z0-9._~:/%\[\]-]{1,500}$": "be a URL that begins with https://",
    r"^[a-z0-9][a-z0-9.-]*(:[0-9]{1,5})?(/[a-z0-9._-]+)*$": "be a host and an optional path, like ghcr.io/acme",
    r"^[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*$": "be an image's name, of lower-case letters and digits joined by . _ or -",
    r"^([A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?$": "be an image's tag, like 1.2.3",
    r"^[a-z0-9_/]*$": "be a platform, like linux/amd64",
    r"^sha256:[0-9a-f]{64}$": "be sha256: and 64 lower-case hexadecimal digits",
    r"^[0-9a-f]{64}$": "be 64 lower-case hexadecimal digits",
    r"^[0-9a-f-]{1,40}$": "have 1 to 40 lower-case hexadecimal digits and -",
    r"^([0-9a-f]{7,64})?$": _COMMIT,
    r"^([0-9a-f]{40,64})?$": _COMMIT,
    r"^([0-9a-f]{40}|[0-9a-f]{64})$": "be a commit's whole hash, in lower-case hexadecimal digits",
    r"^([^\x00-\x20~^:?*\[\\-][^\x00-\x20~^:?*\[\\]*)?$": "be a branch's name, without spaces or ~^:?*[\\",
}
"""What a value must be, by the pattern that it has failed. Every pattern in a request has an entry."""


class InvalidField(SwarmletError):
    """A field of a request has an invalid value."""

    def __init__(self, location: tuple[int | str, ...], reason: str) -> None:
        self.location = location
        self.path = ".".join(map(str, location))
        self.reason = reason
        super().__init__(f"{self.path}: {reason}" if self.path else reason)


def describe_validation_error(error: ValidationError, within: str = "") -> InvalidField:
    """Return the first fault of a failed validation. `within` is the field that holds the validated model."""
    fault = error.errors()[0]
    location = (within, *fault["loc"]) if within else fault["loc"]
    raised = fault.get("ctx", {}).get("error")
    if isinstance(raised, SwarmletError):
        return InvalidField(location, raised.bare_message).with_remedy(raised.attached_remedy)
    return InvalidField(location, _describe_fault(fault))


def _describe_fault(fault: ErrorDetails) -> str:
    context = fault.get("ctx", {})
    if fault["type"] == "string_pattern_mismatch":
        expectation = PATTERNS.get(context["pattern"])
        return f"it must {expectation}" if expectation else "it is malformed"
    if context.get("min_length") == 1:
        return "it must not be empty"
    if fault["type"] in SENTENCES:
        return SENTENCES[fault["type"]].format_map(context)
    return fault["msg"].removeprefix("Value error, ").replace("Input should", "it must")
