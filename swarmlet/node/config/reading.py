"""From a TOML file to a model, with errors that say where and what: one line, the first thing that is wrong.

Single keys may be set on the command line (`--set KEY=VALUE`), in place of what the file says. Such a value is read as
TOML where it is TOML (`true`, `3`, `["a", "b"]`), as text where it is not (`127.0.0.1:9000`), so that a shell's quotes
are enough. Paths start at the file, as they do in it.

Works for any pydantic model whose sections are models too. An unknown key comes before anything else, since a
misspelt key is the usual reason why another is missing.
"""

import ast
import difflib
import inspect
import re
import tomllib
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, get_args

from msgspec import Struct
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from swarmlet.errors import SwarmletError
from swarmlet.model.token_forms import JOIN_TOKEN_PREFIX
from swarmlet.node.config.values import toml_text

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

ModelT = TypeVar("ModelT", bound=BaseModel)
SIZE_BYTES_MAX = 1024 * 1024
"""No configuration is longer; a wrong file (a disk image, a log) should be refused before it is read."""
VALUE_SHOWN_MAX = 60
"""Characters of a value in a message: the whole error has to stay one line."""
SECRET_VALUE = JOIN_TOKEN_PREFIX
"""A join token is shown in no error, also not under a misspelt key."""
ON_COMMAND_LINE = Path("--set")
"""Stands for the file in an error about a key that was set so."""
MESSAGES = {
    "string_type": 'must be text in "quotes"',
    "int_type": "must be a whole number",
    "float_type": "must be a number",
    "bool_type": "must be true or false",
    "tuple_type": 'must be a list, as in ["one", "two"]',
}


class ConfigError(SwarmletError):
    """Something in a configuration file is wrong: where it is, and what would be right."""

    is_usage_error = True

    def __init__(self, file: Path, key: str, value: str, message: str, line: int | None = None) -> None:
        """`key`: dotted path, empty for the file as a whole; `value`: as written in TOML, empty where there is none."""
        place = str(file) if line is None else f"{file}:{line}"
        shown = value if len(value) <= VALUE_SHOWN_MAX else value[: VALUE_SHOWN_MAX - 1] + "…"
        subject = f"{key} = {shown}" if shown else key
        super().__init__(": ".join(" ".join(part.split()) for part in (place, subject, message) if part))
        self.file = file
        self.key = key
        self.value = value
        self.message = message
        self.line = line


class ConfigFile(Struct, frozen=True):
    """A configuration file's name and text; relative paths in it start where it is."""

    file: Path
    text: str
    settings: tuple[str, ...] = ()
    """`KEY=VALUE` from the command line, which count more than the file."""

    @classmethod
    def read(cls, file: Path, settings: Sequence[str] = ()) -> "ConfigFile":
        """Raises `ConfigError`."""
        try:
            with file.open("rb") as opened:
                content = opened.read(SIZE_BYTES_MAX + 1)
        except OSError as error:
            raise ConfigError(file, "", "", f"can't be read: {error.strerror or error}") from error
        if len(content) > SIZE_BYTES_MAX:
            raise ConfigError(file, "", "", f"is longer than {SIZE_BYTES_MAX} bytes: this is no configuration")
        try:
            return cls(file, content.decode(), tuple(settings))
        except UnicodeDecodeError as error:
            line = content.count(b"\n", 0, error.start) + 1
            raise ConfigError(file, "", "", "is not UTF-8 text", line) from error

    def error(self, key: str, value: str, message: str) -> ConfigError:
        """An error about a dotted key, with its place; an item of a list is `key[0]`."""
        value = "" if SECRET_VALUE in value or key == "join_token" else value
        plain_key = re.sub(r"\[\d+\]", "", key)
        wanted = key_parts(plain_key)
        for setting in self.settings:
            parts = key_parts(setting.partition("=")[0])
            if parts == wanted[: len(parts)]:
                return ConfigError(ON_COMMAND_LINE, key, value, message)
        return ConfigError(self.file, key, value, message, self.line_of(plain_key))

    def line_of(self, key: str) -> int | None:
        """The line on which a dotted key is set, where that is easily found."""
        wanted, table = key_parts(key), list[str]()
        for number, line in enumerate(self.text.splitlines(), start=1):
            if header := re.match(r"\s*\[\s*([^\[\]]+?)\s*\]", line):
                table = key_parts(header[1])
                if table == wanted:
                    return number
            elif setting := re.match(r"\s*([\w.\"' -]+?)\s*=", line):
                path = table + key_parts(setting[1])
                if path == wanted or (len(path) < len(wanted) and wanted[: len(path)] == path):
                    return number
        return None


def read_model(model: type[ModelT], source: ConfigFile) -> ModelT:
    """Raises `ConfigError`."""
    try:
        document = tomllib.loads(source.text)
    except tomllib.TOMLDecodeError as error:
        raise _syntax_error(source, str(error)) from error
    override(document, source.settings)
    try:
        return model.model_validate(document, context={"directory": source.file.absolute().parent})
    except ValidationError as error:
        details = error.errors(include_url=False)
        first = next((each for each in details if each["type"] == "extra_forbidden"), details[0])
        raise _config_error(model, source, first) from error


def override(document: dict[str, Any], settings: Sequence[str]) -> None:
    """Puts each `KEY=VALUE` into the document. Raises `ConfigError` for one of another form."""
    for setting in settings:
        key, equals, text = setting.partition("=")
        parts = key_parts(key)
        if not equals or not all(parts):
            raise ConfigError(ON_COMMAND_LINE, setting, "", "must be KEY=VALUE, as in api.listen=127.0.0.1:9000")
        *sections, name = parts
        table = document
        for section in sections:
            if not isinstance(table.get(section), dict):
                table[section] = {}
            table = table[section]
        table[name] = _value(text)


def key_parts(key: str) -> list[str]:
    """A dotted key's parts, without spaces and quotes around them."""
    return [part.strip().strip("\"'") for part in key.split(".")]


def _value(text: str) -> Any:
    try:
        document = tomllib.loads(f"value = {text}")
    except tomllib.TOMLDecodeError:
        return text
    return document["value"] if len(document) == 1 else text


def _syntax_error(source: ConfigFile, problem: str) -> ConfigError:
    """tomllib says 'Invalid value (at line 3, column 8)', or '(at end of document)'."""
    found = re.fullmatch(r"(.*) \(at line (\d+), column (\d+)\)", problem, re.DOTALL)
    if found is None:
        return ConfigError(source.file, "", "", f"is not valid TOML: {problem}", source.text.count("\n") + 1)
    return ConfigError(source.file, "", "", f"column {found[3]} is not valid TOML: {found[1]}", int(found[2]))


def _config_error(model: type[BaseModel], source: ConfigFile, details: "ErrorDetails") -> ConfigError:
    location = details["loc"]
    key = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in location).removeprefix(".")
    if details["type"] == "missing" and len(location) > 1:
        return source.error(key, "", "is missing")
    if details["type"] == "missing":
        field = model.model_fields[key]
        purpose = descriptions_of(model)[key].split(". ")[0].rstrip(".")
        example = f", as in {key} = {toml_text(field.examples[0])}" if field.examples else ""
        return ConfigError(source.file, key, "", f"is missing: {purpose}{example}")
    return source.error(key, toml_text(details["input"]), _what_would_be_right(model, details))


def _what_would_be_right(model: type[BaseModel], details: "ErrorDetails") -> str:
    kind = details["type"]
    if kind == "extra_forbidden":
        return _nearest(model, [str(part) for part in details["loc"]])
    if kind == "value_error":
        return str(details["ctx"]["error"])
    if kind in ("model_type", "dict_type"):
        return f"must be a table: write [{details['loc'][-1]}] with its keys below"
    return MESSAGES.get(kind) or details["msg"].replace("Input should be", "must be")


def _nearest(model: type[BaseModel], location: Sequence[str]) -> str:
    """What an unknown key may have been meant to be."""
    *sections, name = location
    here: type[BaseModel] | None = model
    for section in sections:
        here = section_of(here.model_fields[section]) if here and not section.isdigit() else here
    known = list(here.model_fields) if here else []
    if close := difflib.get_close_matches(name, known, n=1):
        return f"is an unknown key; did you mean {close[0]}?"
    for section, field in model.model_fields.items():
        inner = section_of(field)
        if inner is not None and name in inner.model_fields:
            return f"is an unknown key here; {name} belongs in [{section}]"
    if sections and name in model.model_fields:
        return f"is an unknown key here; {name} belongs at the top, before the first [section]"
    return f"is an unknown key; known here: {', '.join(known)}"


def descriptions_of(model: type[BaseModel]) -> dict[str, str]:
    """What stands below each field. Pydantic would read the source at each start, for a few who ask."""
    (declared,) = ast.parse(inspect.getsource(model)).body
    assert isinstance(declared, ast.ClassDef)
    found: dict[str, str] = {}
    for field, below in pairwise(declared.body):
        match field, below:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = " ".join(text.split())
    return found


def section_of(field: FieldInfo) -> type[BaseModel] | None:
    """Also where it may be missing, and of a list's items."""
    kinds = (field.annotation, *get_args(field.annotation))
    return next((kind for kind in kinds if isinstance(kind, type) and issubclass(kind, BaseModel)), None)
