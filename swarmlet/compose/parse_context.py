"""The state of parsing one stack: its inputs, top-level declarations, errors and warnings.

A reader raises `ComposeError` at the first problem in a value. Code that parses several values catches it with
`collect_errors` and continues, so that errors can be reported in file order. Errors in the main Compose file come
before errors in the files it refers to.
"""

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from enum import Enum, auto
from ipaddress import IPv4Network
from typing import TypeVar

from swarmlet.compose.yaml_nodes import MappingEntry, Node, SourceLocation
from swarmlet.errors import SwarmletError, escape_unprintable, quote_for_message
from swarmlet.model.bundles import Bundle, BundleRequest, PathKind
from swarmlet.model.service.container import FileOwnership
from swarmlet.model.volumes import VolumeOptions
from swarmlet.model.warnings import WarningKind, WarningText

T = TypeVar("T")
ERRORS_MAX = 100
"""Parsing stops after this many errors, because suggestions are slow to compute and nobody reads more."""
UNSET_NAMES_SHOWN_MAX = 20
"""Maximum number of unset variables listed in one warning."""


def _format_message(place: SourceLocation, key_path: str, message: str) -> str:
    return escape_unprintable(f"{place}: {key_path}: {message}" if key_path else f"{place}: {message}")


class InputKind(Enum):
    """Something that a Compose file takes from its client."""

    VARIABLE = auto()
    ENV_FILE = auto()
    CONTENT_FILE = auto()
    """The file of a config or a secret."""
    MOUNTED_PATH = auto()


@dataclass(frozen=True, slots=True)
class MissingInput:
    """An input that the client lacks. How to provide it depends on the client."""

    kind: InputKind
    name: str


@dataclass(frozen=True, slots=True)
class AbsentVariable:
    """A reference to a variable that is unset or empty."""

    name: str
    place: SourceLocation
    default: str = field(default="", repr=False)
    """The text that takes its place."""
    is_plain: bool = False
    """Whether the reference is a plain `$NAME`, which does not say that the absence is expected."""
    is_unset: bool = False
    service: str = ""
    """Empty for a reference outside the services."""
    key: str = field(default="", repr=False)
    """For a reference in a Compose file, the key of its value, also if that is a list item `KEY=value`."""

    @property
    def is_blank(self) -> bool:
        """Whether nothing says that an empty value is meant."""
        return self.is_plain and self.is_unset


@dataclass(frozen=True, slots=True)
class EnvFileUse:
    """An env file that a service or an included project reads if it exists."""

    path: str
    service: str = ""
    """Empty for an included project."""
    inline_names: frozenset[str] = frozenset()
    """The variables that the service's `environment` overrides."""
    is_required: bool = False
    place: SourceLocation | None = field(default=None, compare=False)


class ComposeError(SwarmletError):
    """An error in a Compose file, printed as `compose.yaml:12:5: services.web.foo: problem, fix`."""

    def __init__(self, place: SourceLocation, key_path: str, message: str) -> None:
        super().__init__(_format_message(place, key_path, message))
        self.place = place
        self.key_path = key_path
        self.message = message
        self.missing: MissingInput | None = None
        """Set if the error is a missing input."""
        self.others: tuple[ComposeError, ...] = ()
        """The stack's remaining errors, if parsing reached the end of its files."""


@dataclass(frozen=True, slots=True)
class ComposeWarning:
    """A warning about a Compose value that is accepted but may not do what the author expects."""

    kind: WarningKind
    place: SourceLocation
    key_path: str
    message: str

    def __str__(self) -> str:
        return self.describe()

    def describe(self) -> WarningText:
        """Return the message with its place."""
        return self.kind.describe(_format_message(self.place, self.key_path, self.message))


def compose_error_at(node: Node | MappingEntry, message: str, missing: MissingInput | None = None) -> ComposeError:
    """Create a `ComposeError` at a YAML node's location."""
    error = ComposeError(node.place, node.path, message)
    error.missing = missing
    return error


def suggest_closest(word: str, choices: Iterable[str], otherwise: str) -> str:
    """Return a "write …" hint with the choice closest to a misspelt word, or with `otherwise` if none is close."""
    close_matches = get_close_matches(word, choices, n=1)
    return f"write {close_matches[0]}" if close_matches else f"write {otherwise}"


class ParseBudget:
    """A limit on the total amount of something (nodes, characters, ports) that parsing may consume."""

    def __init__(self, limit: int, exhausted: str) -> None:
        """Set the limit. `exhausted` is the error message, in which `{limit}` is substituted."""
        self._remaining = limit
        self._exhausted = exhausted.replace("{limit}", f"{limit:,}")

    def consume(self, amount: int, place: SourceLocation, path: str) -> None:
        """Deduct `amount` from the budget. Raises `ComposeError` at `place` if the limit is exceeded."""
        self._remaining -= amount
        if self._remaining < 0:
            raise ComposeError(place, path, self._exhausted)


class ParseDiagnostics:
    """The errors and warnings collected while parsing a stack."""

    def __init__(self, filename: str) -> None:
        self._filename = filename
        self._errors: list[ComposeError] = []
        self._suppressed_locations: set[SourceLocation] = set()
        self.absent_variables: dict[AbsentVariable, None] = {}
        """An ordered set."""
        self.variables_by_place: dict[SourceLocation, set[str]] = {}
        """The variables that each value of the Compose files has read."""
        self.included_env_files: list[EnvFileUse] = []
        self._unset: dict[str, dict[str, tuple[SourceLocation, str]]] = {}
        """The first use of each unset variable, by file name and variable name."""
        # A dict keeps the order and removes duplicates, so an anchor that is aliased twice warns once.
        self._warnings: dict[tuple[SourceLocation, str], ComposeWarning] = {}

    def warn(self, kind: WarningKind, place: SourceLocation, key_path: str, message: str) -> None:
        """Record a warning, unless the same message is already recorded for that location."""
        self._warnings.setdefault((place, message), ComposeWarning(kind, place, key_path, message))

    def note_absent_variable(self, variable: AbsentVariable, key_path: str = "") -> None:
        """Record a reference to a variable without a value, and warn if the reference does not expect that."""
        self.absent_variables[variable] = None
        if variable.is_blank:
            self._unset.setdefault(variable.place.filename, {}).setdefault(variable.name, (variable.place, key_path))

    def report_error(self, error: ComposeError) -> None:
        """Record an error. After `ERRORS_MAX` errors, raise it through all `collect_errors` blocks instead."""
        if error.place in self._suppressed_locations:
            return
        self._errors.append(error)
        if len(self._errors) >= ERRORS_MAX:
            raise error

    def report_root_cause(self, error: ComposeError) -> None:
        """Record an error and suppress later errors at the same location, which would only be consequences."""
        self.report_error(error)
        self._suppressed_locations.add(error.place)

    def errors(self) -> tuple[ComposeError, ...]:
        """Return the errors in file order, without duplicates of the same location and message."""
        ordered = sorted(self._errors, key=lambda error: self._file_order_key(error.place))
        # Iterate in reverse, so that the first of several duplicates is the one that remains in the dict.
        distinct_errors = {(error.place, error.message): error for error in reversed(ordered)}
        return tuple(reversed(distinct_errors.values()))

    @contextmanager
    def collect_errors(self) -> Iterator[None]:
        """Catch and record a `ComposeError` raised in the `with` block, then continue after the block."""
        try:
            yield
        except ComposeError as error:
            self.report_error(error)

    def warnings(self) -> tuple[ComposeWarning, ...]:
        """Return the warnings in file order. Repeats within a file are folded into the first, with a count."""
        by_message: dict[tuple[str, str], list[ComposeWarning]] = {}
        all_warnings = [*self._warnings.values(), *map(_unset_variables_warning, self._unset.values())]
        for warning in sorted(all_warnings, key=lambda warning: self._file_order_key(warning.place)):
            by_message.setdefault((warning.place.filename, warning.message), []).append(warning)
        return tuple(_with_repeat_count(*warnings) for warnings in by_message.values())

    def _file_order_key(self, place: SourceLocation) -> tuple[bool, str, int, int]:
        """Return a sort key that puts the main Compose file first, and then orders by file, line and column."""
        return place.filename != self._filename, place.filename, place.line, place.column


def _with_repeat_count(first: ComposeWarning, *others: ComposeWarning) -> ComposeWarning:
    if not others:
        return first
    places = "1 more place" if len(others) == 1 else f"{len(others)} more places"
    return replace(first, message=f"{first.message} (and {places} like this)")


def _unset_variables_warning(names: Mapping[str, tuple[SourceLocation, str]]) -> ComposeWarning:
    """Build one warning for all unset variables of a file, located at the first use of the first variable."""
    place, path = next(iter(names.values()))
    if len(names) == 1:
        name = next(iter(names))
        problem = f"the variable {quote_for_message(name)} is not set"
        remedy = f"set it, or write ${{{name}:-default}}"
    else:
        shown_names = ", ".join(list(names)[:UNSET_NAMES_SHOWN_MAX])
        if len(names) > UNSET_NAMES_SHOWN_MAX:
            shown_names += " …"
        problem = f"{len(names)} variables are not set ({shown_names})"
        remedy = "set them, or write ${NAME:-default}"
    message = f"{problem} and treated as empty, which a first deploy refuses: {remedy}"
    return ComposeWarning(WarningKind.UNSET_VARIABLE, place, path, message)


VOLUME_NAME_PATTERN = r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,199}"
"""The pattern of volume names that both Podman and Docker accept."""
PORTS_MAX = 1_000
"""Maximum number of published ports per stack. Each needs a listener on every node."""
ENV_TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Maximum characters from env files across all services. This is the cluster's largest transaction."""
_MANY_PORTS = "more than {limit} published ports in one stack, write smaller ranges"
_LONG_ENV_FILES = "env files add more than {limit} characters to this stack's services, write shorter ones"


@dataclass(frozen=True, slots=True)
class ComposeSource:
    """A Compose file's text and the file name to show in messages."""

    filename: str
    text: str


class CachingLookup(Mapping[str, T]):
    """A lazy mapping that remembers each value it finds.

    After parsing, it holds exactly the variables or files that the stack needs from the client's machine.
    """

    def __init__(self, find: Callable[[str], T | None]) -> None:
        self._find = find
        self._values: dict[str, T] = {}
        self.requested: set[str] = set()
        """The names that were looked up, whether or not they were found."""

    def __getitem__(self, name: str) -> T:
        self.requested.add(name)
        if name not in self._values:
            value = self._find(name)
            if value is None:
                raise KeyError(name)
            self._values[name] = value
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


@dataclass(frozen=True, slots=True)
class ComposeInputs:
    """The parser's inputs: a stack's Compose files and the variables and files they need from the client.

    Paths are relative to the directory of the first Compose file.
    """

    sources: tuple[ComposeSource, ...]
    """The Compose files in merge order."""
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The values for `${…}` interpolation."""
    files: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The text of env files, label files and other Compose files, by path."""
    contents: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The contents of config and secret files in base64, by path."""
    executables: Mapping[str, bool] = field(default_factory=dict)
    """Whether each config or secret file is executable, by path."""
    owners: Mapping[str, FileOwnership] = field(default_factory=dict)
    """The config and secret files that were made private to another user or group than the project's, by path."""
    paths: Mapping[str, PathKind] = field(default_factory=dict)
    """The file type (file, directory, missing, …) of each relative path that a service mounts."""
    bundles: Mapping[str, Bundle] = field(default_factory=dict, repr=False)
    """The client's description of the content that it uploads for each relative path, by `BundleRequest.key`."""
    mounted_fingerprints: frozenset[str] = frozenset()
    """The fingerprints of the relative paths that the stack now mounts read-only."""
    profiles: frozenset[str] = frozenset()
    """The active Compose profiles."""
    folder: str = ""
    """The absolute directory of the first Compose file. If empty (unknown), relative host paths are rejected."""
    built: Mapping[str, str] = field(default_factory=dict)
    """The digests of the images of services with `build`, by service. Without one, a service gets its newest build.

    `NO_BUILD_DIGEST` makes a service run its `image` instead.
    """
    proxy: str | None = None
    """The user's own reverse proxy that publishes the cluster's HTTP ports. Proxy labels are left to that proxy.

    "" means that there is none. None means unknown: the CLI does not see the other stacks when it parses.
    """
    encrypted_sizes: Mapping[str, int] = field(default_factory=dict)
    """Sizes of the configs and secrets that are sent encrypted, by id. They are parsed as that many zero bytes."""
    indirect_variables: Mapping[str, bool] = field(default_factory=dict)
    """The variables that the client has used itself, and whether each has a value. The parser ignores them."""
    is_commit: bool = False
    """The folder is a temporary export of a commit. The parser ignores this."""
    is_name_implied: bool = False
    """The stack's name comes from the folder or its files. The parser ignores this."""


@dataclass(frozen=True, slots=True)
class DeclaredFile:
    """A config or secret declared at the top level of a Compose file."""

    source: str
    """The name under which the cluster stores it."""
    content_base64: str = field(default="", repr=False)
    is_executable: bool = False
    ownership: FileOwnership | None = None


@dataclass(frozen=True, slots=True)
class SecretSource:
    """The file or the variable that holds a secret on the client."""

    file: str = ""
    variable: str = ""


DEFAULT_NETWORK = "default"
"""The implicitly declared network that a service joins unless it lists others."""


@dataclass(frozen=True, slots=True)
class DeclaredVolume:
    """The source of a mount: a named volume, an anonymous volume or a host path."""

    name: str
    """The volume name or host path. Empty for an anonymous volume."""
    driver_options: Mapping[str, str] = field(default_factory=dict)
    is_relative: bool = False
    """Whether the name is a path relative to the Compose file, which `relative_paths` still has to resolve."""
    is_external: bool = False
    options: VolumeOptions | None = None
    """The settings under its `x-swarmlet` key, if it has one."""


@dataclass(frozen=True, slots=True)
class RelativeMount:
    """A service's mount of a relative path such as `./data`, which becomes a volume or read-only configuration."""

    service: str
    path: str
    target: str
    volume: str = ""
    """The volume that replaces a directory that services write. Empty if the path is read-only configuration."""


@dataclass(frozen=True, slots=True)
class RelativePath:
    """A relative path that a stack mounts, with the type and content that the client found at that path."""

    request: BundleRequest
    kind: PathKind
    bundle: Bundle
    volume: str
    """The volume name for the path. It is in use only if `request.is_seed`, but may remain from an earlier deploy."""
    is_guessed: bool
    """Whether the path's content decided between volume and configuration: no mount says `:rw`, nor all `:ro`."""
    service: str
    target: str
    """`service` and `target` identify the first mount of the path, for messages."""
    committed: Bundle
    """For a volume, the part of `bundle` that Git has. It is sent instead if the volume was adopted."""

    def format_import_command(self, stack: str) -> str:
        """Return the command that fills the volume of a directory that a deploy cannot send."""
        return f"swarmlet volume import {self.volume} {shlex.quote(self.request.path)} --stack {stack}"


@dataclass(frozen=True, slots=True)
class ParseContext:
    """The context passed to all readers while one stack is parsed."""

    diagnostics: ParseDiagnostics
    inputs: ComposeInputs
    stack: str = ""
    deploying: bool = True
    """False when only validating. Missing config and secret contents are then warnings, not errors."""
    volumes: Mapping[str, DeclaredVolume] | None = None
    """The declared volumes, or None if the section is invalid and references cannot be checked."""
    networks: Mapping[str, str] | None = None
    """The full names of the declared networks by key, or None if the section is invalid."""
    internal_networks: set[str] = field(default_factory=set)
    """The full names of `internal` networks, which allow no egress. Filled during parsing."""
    subnets: dict[str, list[IPv4Network]] = field(default_factory=dict)
    """The `ipam` subnets of each network. Filled during parsing."""
    contents: Mapping[str, Mapping[str, DeclaredFile | None]] = field(default_factory=dict)
    """Declarations by section (`configs` or `secrets`) and name. None if invalid or not available."""
    encryptable_contents: dict[str, str] = field(default_factory=dict, repr=False)
    """The config and secret contents that the client may send encrypted, in base64 by secret id.

    Contents that the receiving agent must read, such as a route's certificate, are left out.
    """
    content_sources: dict[str, SecretSource] = field(default_factory=dict)
    """The file or variable on the client that holds each config and secret, by secret id."""
    placeholder_content: str | None = None
    """If set, stands in for the content of the config or secret being parsed, which is encrypted or unused."""
    ports: ParseBudget = field(default_factory=lambda: ParseBudget(PORTS_MAX, _MANY_PORTS))
    """How many more ports the stack may publish."""
    env_text_budget: ParseBudget = field(default_factory=lambda: ParseBudget(ENV_TEXT_LENGTH_MAX, _LONG_ENV_FILES))
    used_contents: frozenset[tuple[str, str]] = frozenset()
    """The section and name of each config and secret that a deployed service uses. No others are read."""
    survives_server: bool = False
    """Whether the stack has `x-swarmlet.survive: server`."""
    is_inactive: bool = False
    """True while parsing a service whose profiles are not active. Its files may be missing."""
    secret_sources: dict[str, SecretSource] = field(default_factory=dict)
    """Like `content_sources`, but for builds: only the secrets, by their key in the Compose file."""
    relative_mounts: list[RelativeMount] = field(default_factory=list)
    """Every mount of a relative path. Filled during parsing."""
    relative_paths: dict[str, RelativePath] = field(default_factory=dict)
    """Each mounted relative path, by the name of the config that stores its content. Filled during parsing."""

    def warn(self, kind: WarningKind, node: Node | MappingEntry, message: str) -> None:
        """Record a warning at a YAML node."""
        self.diagnostics.warn(kind, node.place, node.path, message)

    def report_error(self, node: Node | MappingEntry, message: str) -> None:
        """Record an error at a YAML node and continue. Raises `ComposeError` after too many errors."""
        self.diagnostics.report_error(compose_error_at(node, message))

    def collect_errors(self) -> AbstractContextManager[None]:
        """Return a context manager that catches and records a `ComposeError`."""
        return self.diagnostics.collect_errors()
