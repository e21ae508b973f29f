"""The replacement of the passwords that a template states, and that anyone can therefore read in its catalogue.

All places with the same password get the same new value, so that a client and its server still agree. That value is
random if the template shows every party that knows the password. Otherwise the user must give one.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import NamedTuple
from urllib.parse import unquote

from swarmlet.features.templates.core import generators
from swarmlet.features.templates.core.catalogue import TemplateRefused
from swarmlet.features.templates.core.variables import Variables, make_unique, normalize_name, substitute
from swarmlet.model import template_passwords as passwords
from swarmlet.model.template_passwords import Form, Occurrence

PASSWORDS_MAX = 200
PASSWORD_LENGTH = 32
LABEL_CHARACTERS_MAX = 90
"""Leaves room for a number in the name of a setting."""
_CODE_SUFFIXES = (".js", ".mjs", ".ts", ".py", ".rb", ".php", ".lua", ".exs")
_BACKEND = re.compile(r"(?i)(?<![a-z])(db|pg)|database|postg|sql|maria|mongo|redis|valkey|rabbit|minio|storage")
"""Matches the name of a service to which an application logs in, or of the password for that."""
_BASE64_KEY = re.compile(r"(?P<prefix>base64:)?(?P<key>[\w+/-]{22,}={1,2})")
_CLIENT_OPTIONS = (
    r"(?:mysql|mariadb|mongo)[\w-]*\s[^\n|;&]{0,300}?-p\s?",
    r"-cli\s[^\n|;&]{0,300}?-a\s",
    r"\s(?:-u|--user)\s[\"']?[\w.@-]+:",
    r"\bmc\s(?:alias\sset|config\shost\sadd)(?:\s\S+){3}\s",
)
"""The ways in which well-known clients take a password without naming it."""


class TextKind(Enum):
    """The part of a service that a text is."""

    VARIABLE = auto()
    COMMAND = auto()
    FILE = auto()


@dataclass
class Text:
    """A text that a service gets."""

    kind: TextKind
    name: str
    """The name of the variable or file."""
    services: Collection[str]
    content: str
    """Compose text."""
    new_values: dict[tuple[int, int], str] = field(default_factory=dict)
    """The replacement for each span of `content`."""

    def render(self) -> str:
        """Return the text with its passwords replaced."""
        pieces = []
        position = 0
        for (start, end), value in sorted(self.new_values.items()):
            if start >= position:
                pieces += [self.content[position:start], value]
                position = end
        return "".join([*pieces, self.content[position:]])


class _Place(NamedTuple):
    text: Text
    occurrence: Occurrence


class PublishedPasswords:
    """The passwords in the texts of one conversion."""

    def __init__(self, variables: Variables, programs: dict[str, str], public_services: Collection[str]) -> None:
        """`programs` has each service's image name. `public_services` have a route or a published port."""
        self._variables = variables
        self._programs = programs
        self._public_services = public_services
        self._labels: list[str] = []
        self.open_settings: list[str] = []
        """The settings that need a value because no random one can replace their published password."""

    def replace(self, texts: Sequence[Text]) -> None:
        """Fill in `new_values`, and register the random values and settings for them. Raises `TemplateRefused`."""
        places_by_password: dict[str, list[_Place]] = defaultdict(list)
        for text in texts:
            for occurrence in self._find(text):
                written = text.content[occurrence.start : occurrence.end]
                password = unquote(written) if occurrence.form is Form.URL else written
                if password:
                    places_by_password[password].append(_Place(text, occurrence))
                elif self._is_own(_Place(text, occurrence)):
                    value = self._variables.require(self._label(_Place(text, occurrence), is_unique=False))
                    text.new_values[occurrence.start, occurrence.end] = value
        if len(places_by_password) > PASSWORDS_MAX:
            raise TemplateRefused(f"it has more than {PASSWORDS_MAX} passwords")

        has_signed_token = any(map(passwords.SIGNED_TOKEN.fullmatch, places_by_password))
        for password, places in places_by_password.items():
            own_places = [place for place in places if self._is_own(place)]
            if not own_places:
                continue
            places.extend(_find_unnamed_places(password, texts))
            # The template's tokens are valid only with the key that has signed them.
            signs_tokens = has_signed_token and any("jwt" in place.occurrence.name.lower() for place in own_places)
            is_replaceable = not signs_tokens and self._shows_all_parties(password, places)
            value = self._choose_value(password, own_places, is_replaceable=is_replaceable)
            for text, occurrence in places:
                text.new_values[occurrence.start, occurrence.end] = value

    def _find(self, text: Text) -> Iterator[Occurrence]:
        """Yield the places in a text that hold an empty or literal password."""
        if text.kind is TextKind.VARIABLE:
            occurrences = passwords.find_in_variable(text.name, text.content)
        else:
            is_code = text.name.endswith(_CODE_SUFFIXES)
            occurrences = passwords.find_in_text(
                text.content, is_code=is_code, is_command=text.kind is TextKind.COMMAND
            )
        is_script = text.kind is TextKind.COMMAND or text.content.startswith("#!") or text.name.endswith(".sh")
        position = 0
        for occurrence in sorted(occurrences, key=lambda found: (found.start, found.form is not Form.OPAQUE)):
            if occurrence.start < position:
                continue
            position = occurrence.end
            literal = substitute(text.content[occurrence.start : occurrence.end], self._variables.guessable_values)
            is_expanded = is_script and ("$" in literal or "`" in literal)
            if occurrence.form is Form.OPAQUE or not literal or (passwords.is_literal(literal) and not is_expanded):
                yield occurrence

    def _is_own(self, place: _Place) -> bool:
        """Return whether a password protects one of the template's services."""
        name = place.occurrence.name
        if place.occurrence.form is Form.URL:
            return name in (*self._programs, *self._variables.hosts.values(), "localhost", "tcp")
        return any(passwords.is_own(name, self._programs[service]) for service in place.text.services)

    def _shows_all_parties(self, password: str, places: Sequence[_Place]) -> bool:
        """Return whether a random value in these places would work, because no image relies on the published one."""
        has_structure = re.search(r"[\s:,<>]", password.removeprefix("base64:"))
        if has_structure or any(place.occurrence.form is Form.OPAQUE for place in places):
            return False
        services = set[str]()
        names = []
        is_for_backend = False
        for text, occurrence in places:
            services.update(text.services)
            if occurrence.name:
                names.append(occurrence.name)
                is_for_backend |= occurrence.form is Form.URL or _is_backend_login(text, occurrence.name)
        if not is_for_backend:
            return len(services) > 1 or _is_distinctive(password) or not services.isdisjoint(self._public_services)

        # If only a backend or only its clients state the password, the other side may have it built in.
        servers = {service for service in services if _BACKEND.search(f"{service} {self._programs[service]}")}
        is_unused_root = services == servers and all("root" in name.lower() for name in names)
        return bool(servers) and (len(services) > 1 or is_unused_root)

    def _choose_value(self, password: str, own_places: Sequence[_Place], *, is_replaceable: bool) -> str:
        """Return the Compose text that takes a password's place."""
        variables = self._variables
        # The template may have a setting for it, which then also reaches the places that repeat its default.
        settings = [setting for setting in variables.settings.values() if setting.default == password]
        settings = [setting for setting in settings if _names_credential(setting.name)]
        for setting in settings:
            if (given := variables.offer(setting.name, None)) is not None:
                return given

        named_place = min(own_places, key=lambda place: place.occurrence.form is Form.URL)
        label = settings[0].name if settings else self._label(named_place, is_unique=True)
        if not is_replaceable:
            value = variables.require(label, password)
            if variables.settings[label].is_missing:
                self.open_settings.append(label)
            return value
        if (given := variables.offer(label, None)) is not None:
            return given
        value = variables.generate(label, _select_generator(password, named_place.occurrence.name))
        for setting in (*settings, variables.settings[label]):
            setting.default = value
        return value

    def _label(self, place: _Place, *, is_unique: bool) -> str:
        """Return the name of the setting for a password that has none in the template."""
        service = min(place.text.services, key=lambda name: (name not in self._public_services, name))
        name = f"{place.occurrence.name}_password" if place.occurrence.form is Form.URL else place.occurrence.name
        label = normalize_name(name).strip("_")
        if not label.startswith(f"{normalize_name(service)}_"):
            label = normalize_name(f"{service}_{label}")
        if is_unique:
            label = make_unique(label[:LABEL_CHARACTERS_MAX], self._labels, "_")
            self._labels.append(label)
        return label


def _names_credential(name: str) -> bool:
    return any(passwords.find_in_variable(name, "x"))


def _is_backend_login(text: Text, name: str) -> bool:
    """Return whether a password seems to be that of a database or the like."""
    is_encryption_key = re.search(r"(?i)enc(ryption)?_?key", name)
    return not is_encryption_key and bool(_BACKEND.search(f"{text.name} {name}"))


def _is_distinctive(password: str) -> bool:
    """Return whether a password is no plain word, which may also be the name of a user, a database or a host."""
    return len(password) >= 8 and not re.fullmatch(r"[a-z]{0,15}", password)


def _find_unnamed_places(password: str, texts: Sequence[Text]) -> list[_Place]:
    """Return the places that repeat a password without saying what it is, such as a client's arguments."""
    prefixes = [*_CLIENT_OPTIONS, r"(?<![\w.$-])"] if _is_distinctive(password) else _CLIENT_OPTIONS
    literal = re.escape(password)
    pattern = re.compile(rf"(?:{'|'.join(prefixes)})[\"']?(?P<value>{literal})(?![\w.-])")
    places = []
    for text in texts:
        if password in text.content:
            places += [_Place(text, Occurrence(*match.span("value"), "")) for match in pattern.finditer(text.content)]
    return places


def _select_generator(password: str, name: str) -> Callable[[bytes], str]:
    """Return the generator for a value in the same form, since a key often needs a certain encoding and length."""
    length = min(len(password), generators.LENGTH_MAX)
    if key := _BASE64_KEY.fullmatch(password):
        size_bytes = min(len(key["key"].rstrip("=")) * 3 // 4, generators.LENGTH_MAX)
        # Without `+` and `/`, it is valid in both alphabets of base64.
        return lambda seed: (key["prefix"] or "") + re.sub("[+/]", "x", generators.generate_base64(size_bytes, seed))
    if re.fullmatch("[0-9a-f]{16,}", password):
        return partial(generators.generate_text, generators.HEXADECIMAL, length)
    if re.search(r"(?i)key$", name) and length in (16, 24, 32):
        return partial(generators.generate_text, generators.ALPHANUMERIC, length)
    # An application whose example has a symbol may insist on one.
    if re.search(r"[^\w.-]", password):
        return partial(generators.generate_with_symbols, max(length, PASSWORD_LENGTH))
    return partial(generators.generate_text, generators.ALPHANUMERIC, max(length, PASSWORD_LENGTH))
