"""The replacement of a template's variables by literal text, or by references to stored variables.

Every function here takes and returns *Compose text*, in which a literal dollar sign is `$$`. The only references in
the result are `${TEMPLATE_RANDOM_…:?}` and `${TEMPLATE_VALUE_…:?}`. So a later deploy reads nothing else from the
user's shell, and fails rather than run with an empty password.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from swarmlet.compose.tree.interpolation import Template as ParsedText
from swarmlet.compose.tree.interpolation import VariableReference, parse_template
from swarmlet.errors import quote_for_message
from swarmlet.features.templates.core.catalogue import TemplateRefused
from swarmlet.model.host_names import to_dns_label
from swarmlet.model.template_passwords import is_own_password

RANDOM_PREFIX = "TEMPLATE_RANDOM_"
VALUE_PREFIX = "TEMPLATE_VALUE_"
NAME_CHARACTERS_MAX = 100
TEXT_CHARACTERS_MAX = 4 << 20
"""The limit for all expanded texts together. Variables that repeat each other can grow exponentially."""
DEPTH_MAX = 16
_DOLLAR = re.compile(r"\$\$|\$\{(\w+):\?\}")

Lookup = Callable[[str], str | None]
"""Returns the value that a format gives to a variable, or None if it is unset."""


@dataclass(frozen=True)
class Installation:
    """Everything besides the template on which a conversion depends."""

    stack: str
    domain: str
    given: Mapping[str, str] = field(repr=False)
    """The user's values, by the name of the setting."""
    stored: Mapping[str, str] = field(repr=False)
    """The variables that the stack has already."""
    entropy: bytes = field(repr=False)
    now: float


@dataclass
class Setting:
    """A variable for which the user may give a value."""

    name: str
    default: str = ""
    is_missing: bool = False


def escape(literal: str) -> str:
    """Return the Compose text for a literal text."""
    return literal.replace("$", "$$")


def list_references(text: str) -> list[str]:
    """Return the names of the stored variables in a text."""
    return [name for name in _DOLLAR.findall(text) if name]


def substitute(text: str, values: Mapping[str, str]) -> str:
    """Return the literal text. A variable without a value appears as `${NAME}`."""
    return _DOLLAR.sub(lambda match: values.get(match[1], f"${{{match[1]}}}") if match[1] else "$", text)


def normalize_name(name: str) -> str:
    """Return a name in the spelling of settings and stored variables."""
    return re.sub(r"[^A-Z0-9]", "_", name.upper())[:NAME_CHARACTERS_MAX]


class Variables:
    """The settings, random values and host names of one conversion. Its methods raise `SwarmletError`."""

    def __init__(self, installation: Installation) -> None:
        self.installation = installation
        self.values: dict[str, str] = {}
        """The stored variables that the project needs, with their present or new values."""
        self.guessable_values: dict[str, str] = {}
        """The generated ones among them that are no secrets, such as times and ports."""
        self.settings: dict[str, Setting] = {}
        self.hosts: dict[str, str] = {}
        """The host names, by the template's key for each."""
        self._given = {normalize_name(name): value for name, value in installation.given.items()}
        self._definitions: dict[str, str | None] = {}
        self._open_definitions: list[str] = []
        self._characters_left = TEXT_CHARACTERS_MAX

    def define(self, key: str, compute: Callable[[], str | None]) -> str | None:
        """Return a value that is computed only once, so that all its uses agree. A cycle leaves it unset."""
        if key in self._open_definitions:
            return None
        if len(self._open_definitions) > DEPTH_MAX:
            raise TemplateRefused(f"its variables refer to each other more than {DEPTH_MAX} levels deep")
        if key not in self._definitions:
            self._open_definitions.append(key)
            self._definitions[key] = compute()
            self._open_definitions.pop()
        return self._definitions[key]

    def generate(self, label: str, generator: Callable[[bytes], str], *, is_guessable: bool = False) -> str:
        """Return the reference to another random value. If the stack has stored it before, that value stays."""
        name = make_unique(RANDOM_PREFIX + normalize_name(label), self.values, "_")
        self.values[name] = self.installation.stored.get(name) or generator(self.installation.entropy + name.encode())
        if is_guessable:
            self.guessable_values[name] = self.values[name]
        return f"${{{name}:?}}"

    def offer(self, label: str, default: str | None) -> str | None:
        """Make a variable a setting, and return the reference to the user's value, or else the default."""
        name = normalize_name(label)
        self.settings.setdefault(name, Setting(name, default or ""))
        stored = self.installation.stored.get(VALUE_PREFIX + name)
        value = self._given.get(name, stored)
        if value is None:
            is_empty_password = default == "" and is_own_password(name)
            return self._mark_missing(name) if is_empty_password else default
        if stored not in (None, value):
            remedy = f"omit it, or run 'swarmlet env set --stack {self.installation.stack} {VALUE_PREFIX}{name}'"
            raise TemplateRefused(f"the stack has another value for {name}, on which its data may depend: {remedy}")
        self.values[VALUE_PREFIX + name] = value
        return f"${{{VALUE_PREFIX}{name}:?}}" if value else ""

    def require(self, label: str, default: str = "") -> str:
        """Make a variable a setting that needs a value, and return its reference, or "" if it is given as empty."""
        given = self.offer(label, None)
        setting = self.settings[normalize_name(label)]
        setting.default = setting.default or default
        return self._mark_missing(setting.name) if given is None else given

    def is_given(self, label: str) -> bool:
        """Return whether the user has given a value for a setting, even an empty one."""
        return VALUE_PREFIX + normalize_name(label) in self.values

    def offer_unless_derived(self, label: str, default: str | None) -> str | None:
        """Make a variable a setting, unless it has a stored value with which other variables must agree."""
        return default if default and list_references(default) else self.offer(label, default)

    def assign_host(self, key: str, label: str) -> str:
        """Return the host name for a key. The first gets the user's domain, and the others get names below that."""
        domain = self.installation.domain
        if key not in self.hosts:
            used_labels = [host.removesuffix(f".{domain}") for host in self.hosts.values()]
            unique_label = make_unique(to_dns_label(label, 50), used_labels, "-")
            self.hosts[key] = f"{unique_label}.{domain}" if self.hosts else domain
        return self.hosts[key]

    def interpolate(self, text: str, lookup: Lookup, *, is_needed: bool = False) -> str:
        """Replace the variables in a text of the template. With `is_needed`, a plain one must not be empty."""
        return self._render(parse_template(text), lookup, is_needed)

    def join(self, pieces: Iterable[str]) -> str:
        """Concatenate texts, within the limit for the whole conversion."""
        joined_pieces = []
        for piece in pieces:
            self._characters_left -= len(piece)
            if self._characters_left < 0:
                raise TemplateRefused(f"its variables expand to more than {TEXT_CHARACTERS_MAX:,} characters")
            joined_pieces.append(piece)
        return "".join(joined_pieces)

    def require_known_settings(self) -> None:
        """Refuse a value that the template never reads, since the user would believe that it applies."""
        for name in sorted(self._given.keys() - self.settings.keys()):
            raise TemplateRefused(f"it has no setting {quote_for_message(name)}: a dry run lists its settings")

    def _render(self, parts: ParsedText, lookup: Lookup, is_needed: bool) -> str:
        return self.join(
            escape(part) if isinstance(part, str) else self._evaluate(part, lookup, is_needed) for part in parts
        )

    def _evaluate(self, reference: VariableReference, lookup: Lookup, is_needed: bool) -> str:
        """Apply Compose's operators, and mark the setting as missing if its value is needed."""
        value = self.installation.stack if reference.name == "COMPOSE_PROJECT_NAME" else lookup(reference.name)
        is_set = bool(value) if reference.operator.startswith(":") else value is not None
        name = normalize_name(reference.name)
        setting = self.settings.get(name, Setting(name))

        match reference.operator.removeprefix(":"):
            case "+":
                return self._render(reference.operand, lookup, is_needed) if is_set else ""
            case "-" if not is_set:
                default = self._render(reference.operand, lookup, is_needed)
                setting.default = setting.default or default
                return self.require(name) if not default and is_own_password(name) else default
            case "-":
                # Other places may repeat a literal default, and must then get the given value too.
                if all(isinstance(part, str) for part in reference.operand):
                    setting.default = setting.default or self._render(reference.operand, lookup, is_needed)
                is_missing = False
            case "?":
                is_missing = not is_set
            case _:
                is_missing = (is_needed and not value) or (value is None and is_own_password(name))

        return self.require(name) if is_missing else value or ""

    def _mark_missing(self, name: str) -> str:
        self.settings[name].is_missing = True
        return f"${{{VALUE_PREFIX}{name}:?}}"


def make_unique(name: str, used_names: Iterable[str], separator: str) -> str:
    """Return a name, with a number if it is in use."""
    used = set(used_names)
    candidates = (name, *(f"{name}{separator}{number}" for number in range(2, len(used) + 2)))
    return next(candidate for candidate in candidates if candidate not in used)
