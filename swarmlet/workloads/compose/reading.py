"""One stack while it is read: what came from the deployer, what its services may refer to, and what is wrong or odd.

Readers raise `ComposeError` at the first fault of one value; whoever reads several values catches it here
(`collecting`) and goes on, so that the first in file order is reported. Faults of the Compose file come before those of
files it names.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from enum import StrEnum
from ipaddress import IPv4Network

from swarmlet.errors import SwarmletError, one_line, shown
from swarmlet.workloads.compose.marks import MappingEntry, Node, Place

ERRORS_MAX = 100
"""Then reading stops: messages with suggestions take time, and nobody reads more of them."""
NAMES_SHOWN = 20
"""Of variables that are not set."""


def _line(place: Place, key_path: str, message: str) -> str:
    return one_line(f"{place}: {key_path}: {message}" if key_path else f"{place}: {message}")


class ComposeError(SwarmletError):
    """The file is refused. `str(error)` is `compose.yaml:12:5: services.web.foo: what is wrong, what to write`."""

    def __init__(self, place: Place, key_path: str, message: str) -> None:
        super().__init__(_line(place, key_path, message))
        self.place = place
        self.key_path = key_path
        self.message = message
        self.others: tuple[ComposeError, ...] = ()
        """What else is wrong with the stack's files, where they were read to their end."""


@dataclass(frozen=True, slots=True)
class ComposeWarning:
    """Accepted, but not as the writer may think."""

    place: Place
    key_path: str
    message: str

    def __str__(self) -> str:
        return _line(self.place, self.key_path, self.message)


def refused(node: Node | MappingEntry, message: str) -> ComposeError:
    return ComposeError(node.place, node.path, message)


def nearest(word: str, choices: Iterable[str], otherwise: str) -> str:
    """What to write for a word that is none of these."""
    near = get_close_matches(word, choices, n=1)
    return f"write {near[0]}" if near else f"write {otherwise}"


class ReadingBudget:
    def __init__(self, limit: int, exhausted: str) -> None:
        """`exhausted` is the message for whoever asks for more; `{limit}` in it is filled in."""
        self._left = limit
        self._exhausted = exhausted.replace("{limit}", f"{limit:,}")

    def pay(self, amount: int, place: Place, path: str) -> None:
        """Raises `ComposeError` there when the limit is passed."""
        self._left -= amount
        if self._left < 0:
            raise ComposeError(place, path, self._exhausted)


class Findings:
    def __init__(self, filename: str) -> None:
        self._filename = filename
        self._errors: list[ComposeError] = []
        self._spoilt: set[Place] = set()
        self._unset: dict[str, dict[str, tuple[Place, str]]] = {}
        """By file and name: where it was first asked for."""
        # A dictionary for its order and its uniqueness: a template used twice by an alias warns once.
        self._warnings: dict[tuple[Place, str], ComposeWarning] = {}

    def warn(self, place: Place, key_path: str, message: str) -> None:
        self._warnings.setdefault((place, message), ComposeWarning(place, key_path, message))

    def unset(self, place: Place, name: str, key_path: str = "") -> None:
        """Warns of a variable that a value asks for and nobody has set."""
        self._unset.setdefault(place.filename, {}).setdefault(name, (place, key_path))

    def refuse(self, error: ComposeError) -> None:
        """Raises it once there are too many; every block that collects passes it on upwards."""
        if error.place in self._spoilt:
            return
        self._errors.append(error)
        if len(self._errors) >= ERRORS_MAX:
            raise error

    def spoil(self, error: ComposeError) -> None:
        """Refuses a value that nobody can judge any further: what else is said of it is a consequence."""
        self.refuse(error)
        self._spoilt.add(error.place)

    def errors(self) -> tuple[ComposeError, ...]:
        """In file order; of those at one place and of one message the first."""
        ordered = sorted(self._errors, key=lambda error: self._order(error.place))
        return tuple({(error.place, error.message): error for error in reversed(ordered)}.values())[::-1]

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Keeps a `ComposeError` of the block and leaves the block."""
        try:
            yield
        except ComposeError as error:
            self.refuse(error)

    def warnings(self) -> tuple[ComposeWarning, ...]:
        """In file order. What is said of many places of one file is said at the first, with their number."""
        alike: dict[tuple[str, str], list[ComposeWarning]] = {}
        found = [*self._warnings.values(), *map(_unset, self._unset.values())]
        for warning in sorted(found, key=lambda warning: self._order(warning.place)):
            alike.setdefault((warning.place.filename, warning.message), []).append(warning)
        return tuple(_counted(*warnings) for warnings in alike.values())

    def _order(self, place: Place) -> tuple[bool, str, int, int]:
        return place.filename != self._filename, place.filename, place.line, place.column


def _counted(first: ComposeWarning, *others: ComposeWarning) -> ComposeWarning:
    if not others:
        return first
    places = "1 more place" if len(others) == 1 else f"{len(others)} more places"
    return replace(first, message=f"{first.message} (and {places} like this)")


def _unset(names: Mapping[str, tuple[Place, str]]) -> ComposeWarning:
    place, path = next(iter(names.values()))
    if len(names) == 1:
        name = next(iter(names))
        problem, remedy = f"the variable {shown(name)} is not set", f"set it, or write ${{{name}:-default}}"
    else:
        told = ", ".join(list(names)[:NAMES_SHOWN]) + (" …" if len(names) > NAMES_SHOWN else "")
        problem, remedy = f"{len(names)} variables are not set ({told})", "set them, or write ${NAME:-default}"
    return ComposeWarning(place, path, f"{problem} and taken as empty, {remedy}")


VOLUME_NAME = r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,199}"
"""What Podman and Docker both take."""
PORTS_MAX = 1_000
"""Of one stack: each is a listener on every node."""
ENV_TEXT_LENGTH_MAX = 4 * 1024 * 1024
"""Of what env files give to all services together, in characters: the largest transaction a cluster takes."""
_MANY_PORTS = "more than {limit} published ports in one stack, write smaller ranges"
_LONG_ENV_FILES = "env files give more than {limit} characters to this stack's services, write shorter ones"


@dataclass(frozen=True, slots=True)
class ComposeSource:
    """A Compose file: its name for messages, and its text."""

    filename: str
    text: str


class Unbuilt(StrEnum):
    """What becomes of services that have a `build` and name no image: nobody builds here."""

    REFUSE = "refuse"
    EXPECT = "expect"
    """Their images are on every node, or will be."""
    SKIP = "skip"
    """They are left out."""


class RecordedLookups(Mapping[str, str]):
    """Looks for what it is asked for, and then holds what it found: all that a stack needs of where it is read."""

    def __init__(self, find: Callable[[str], str | None]) -> None:
        self._find = find
        self._found: dict[str, str] = {}

    def __getitem__(self, name: str) -> str:
        if name not in self._found:
            found = self._find(name)
            if found is None:
                raise KeyError(name)
            self._found[name] = found
        return self._found[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._found)

    def __len__(self) -> int:
        return len(self._found)


@dataclass(frozen=True, slots=True)
class Given:
    """A stack's files, with what they need of the deployer's machine. Paths are seen from the first one's folder."""

    sources: tuple[ComposeSource, ...]
    """Merged in this order."""
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    """They fill `${…}`."""
    files: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Texts (env files, label files, other Compose files) by path."""
    contents: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Of configs' and secrets' files, in base64, by path."""
    profiles: frozenset[str] = frozenset()
    """Those that are active."""
    folder: str = ""
    """Where the first Compose file lies, absolute; empty: not known, and relative paths of mounts are refused."""
    node: str = ""
    """The name of one that has this folder; empty: none, as far as is known."""
    unbuilt: Unbuilt = Unbuilt.REFUSE
    proxy: str = ""
    """Who has the ports for HTTP in the cluster, if it is no node: labels for proxies are left to that one."""
    sealed: Mapping[str, int] = field(default_factory=dict)
    """Sizes of the configs and secrets whose values travel sealed, by their ids. Zeros stand in for their contents."""


@dataclass(frozen=True, slots=True)
class DeclaredFile:
    """A config or a secret."""

    source: str
    """Its name in the cluster."""
    content_base64: str = field(default="", repr=False)


DEFAULT_NETWORK = "default"
"""Every service is in it unless it says otherwise, and it needs no declaration."""


@dataclass(frozen=True, slots=True)
class DeclaredVolume:
    name: str
    """On its node, or a path there; empty: a task's own, which goes with it."""
    driver_options: Mapping[str, str] = field(default_factory=dict)
    is_from_here: bool = False
    """A path that is relative to the deployer's folder."""


@dataclass(frozen=True, slots=True)
class StackReading:
    findings: Findings
    given: Given
    stack: str = ""
    deploying: bool = True
    """Where nothing is deployed, a content that is not here is no fault yet."""
    volumes: Mapping[str, DeclaredVolume] | None = None
    """Those that services may name. None, as for networks: the declarations can't be read, and nothing can be said."""
    networks: Mapping[str, str] | None = None
    """Full names of those that services may name."""
    internal_networks: set[str] = field(default_factory=set)
    """Of these, by which nobody gets out; filled while they are read."""
    subnets: dict[str, list[IPv4Network]] = field(default_factory=dict)
    """Of each network's `ipam`; filled likewise."""
    contents: Mapping[str, Mapping[str, DeclaredFile | None]] = field(default_factory=dict)
    """By `configs` or `secrets` and then by name; None for a faulty one, or where its content is not here yet."""
    sealable: dict[str, str] = field(default_factory=dict, repr=False)
    """Contents from files and variables that a peer need not see, in base64 by the secret's id; filled while read."""
    stand_in: str | None = None
    """While a config or a secret is read whose value travels sealed."""
    ports: ReadingBudget = field(default_factory=lambda: ReadingBudget(PORTS_MAX, _MANY_PORTS))
    env_texts: ReadingBudget = field(default_factory=lambda: ReadingBudget(ENV_TEXT_LENGTH_MAX, _LONG_ENV_FILES))
    unbuilt: dict[str, str] = field(default_factory=dict)
    """Images that somebody must build, by service; filled while services are read."""

    def warn(self, node: Node | MappingEntry, message: str) -> None:
        self.findings.warn(node.place, node.path, message)

    def refuse(self, node: Node | MappingEntry, message: str) -> None:
        """Notes a fault and goes on. Raises `ComposeError` once there are too many."""
        self.findings.refuse(refused(node, message))

    def collecting(self) -> AbstractContextManager[None]:
        return self.findings.collecting()
