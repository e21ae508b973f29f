"""Load a TOML file into a pydantic model, reporting the first error on one line with its location.

`--set KEY=VALUE` overrides single keys. The value is parsed as TOML if possible (`true`, `3`, `["a", "b"]`) and as a
string otherwise (`127.0.0.1:9000`), so shell quoting is enough. Relative paths are resolved against the file's
directory.

Unknown keys are reported first, because a misspelt key is the usual cause of a missing one.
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

from swarmlet._util.text_files import UnreadableFile, read_exact_text
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import CheckedModel
from swarmlet.model.redaction import has_credentials
from swarmlet.model.token_formats import JOIN_TOKEN_PREFIX
from swarmlet.node.config.values import format_toml_value

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

ModelT = TypeVar("ModelT", bound=BaseModel)
KEY_PARTS_MAX = 32
"""The parser's time and memory grow with the square of a dotted key's length. No setting has more than a few parts."""
_LONG_KEY = re.compile(rf"""(?m)^[ \t\[]*(?:(?:[\w-]+|"[^"\n]*"|'[^'\n]*')[ \t]*\.[ \t]*){{{KEY_PARTS_MAX}}}""")
VALUE_SHOWN_MAX = 60
"""Maximum characters of a value in an error message, to keep the error on one line."""
ON_COMMAND_LINE = Path("--set")
"""Placeholder file name for errors in command-line overrides."""
MESSAGES = {
    "string_type": 'must be text in "quotes"',
    "int_type": "must be a whole number",
    "float_type": "must be a number",
    "bool_type": "must be true or false",
    "tuple_type": 'must be a list, as in ["one", "two"]',
}


class ConfigError(SwarmletError):
    """A configuration error with its location and a suggested fix."""

    is_usage_error = True

    def __init__(self, file: Path, key: str, value: str, message: str, line: int | None = None, fix: str = "") -> None:
        """`key` is a dotted path, empty for the whole file. `value` is in TOML syntax, empty if absent."""
        place = str(file) if line is None else f"{file}:{line}"
        shown_value = value if len(value) <= VALUE_SHOWN_MAX else value[: VALUE_SHOWN_MAX - 1] + "…"
        subject = f"{key} = {shown_value}" if shown_value else key
        # Join the non-empty parts into one line, collapsing any line breaks within them.
        super().__init__(": ".join(" ".join(part.split()) for part in (place, subject, message, fix) if part))
        self.file = file
        self.key = key
        self.value = value
        self.message = message
        self.fix = fix
        """The next step, if `message` does not include it."""
        self.line = line


class ConfigFile(Struct, frozen=True):
    """A configuration file's path and text, plus command-line overrides."""

    file: Path
    text: str
    settings: tuple[str, ...] = ()
    """`KEY=VALUE` overrides from the command line."""

    @classmethod
    def read(cls, file: Path, settings: Sequence[str] = ()) -> "ConfigFile":
        """Read a configuration file. Raises `ConfigError`."""
        try:
            return cls(file, read_exact_text(file), tuple(settings))
        except UnreadableFile as error:
            if isinstance(error.__cause__, OSError):
                raise ConfigError(file, "", "", f"can't be read: {error.problem}") from error
            raise ConfigError(file, "", "", error.problem, error.line or None, error.remedy) from error

    def error(self, key: str, value: str, message: str, fix: str = "") -> ConfigError:
        """Build an error for a dotted key, with its location. List items are written `key[0]`."""
        # Never show a secret in the error. Both the key and the value are checked, because a join token may be
        # truncated or may stand under a misspelt key.
        is_secret = key == "join_token" or JOIN_TOKEN_PREFIX in value or has_credentials(value)
        value = "" if is_secret else value

        # If a `--set` option sets this key or one of its parents, the error lies on the command line, not in the file.
        plain_key = re.sub(r"\[\d+\]", "", key)
        target_parts = key_parts(plain_key)
        for setting in self.settings:
            override_parts = key_parts(setting.partition("=")[0])
            if override_parts == target_parts[: len(override_parts)]:
                return ConfigError(ON_COMMAND_LINE, key, value, message, fix=fix)
        return ConfigError(self.file, key, value, message, self.line_of(plain_key), fix)

    def line_of(self, key: str) -> int | None:
        """Return the number of the line that sets a dotted key, if a simple scan finds it."""
        target = key_parts(key)
        table = list[str]()
        for number, line in enumerate(self.text.splitlines(), start=1):
            # Each relevant line is either a `[table]` header or a `key =` assignment.
            if header := re.match(r"\s*\[\s*([^\[\]]+?)\s*\]", line):
                table = key_parts(header[1])
                if table == target:
                    return number
            elif setting := re.match(r"\s*([\w.\"' -]+?)\s*=", line):
                path = table + key_parts(setting[1])
                # A key may also be set by an inline table that is assigned to one of its parents.
                if target[: len(path)] == path:
                    return number
        return None


def parse_toml(source: ConfigFile) -> dict[str, Any]:
    """Parse a configuration file's text within the limits on keys and nesting. Raises `ConfigError`."""
    if long_key := _LONG_KEY.search(source.text):
        line = source.text.count("\n", 0, long_key.start()) + 1
        raise ConfigError(source.file, "", "", f"a key has more than {KEY_PARTS_MAX} parts", line, "shorten it")
    try:
        return tomllib.loads(source.text)
    except RecursionError:
        raise ConfigError(
            source.file, "", "", "has values that are nested too deeply", fix="write them flatter"
        ) from None
    except tomllib.TOMLDecodeError as error:
        raise _syntax_error(source, str(error)) from error


def parse_config_file(model: type[ModelT], source: ConfigFile) -> ModelT:
    """Parse and validate a configuration file as `model`. Raises `ConfigError`."""
    document = parse_toml(source)
    apply_overrides(document, source.settings)
    try:
        return model.model_validate(document, context={"directory": source.file.absolute().parent})
    except ValidationError as error:
        details = error.errors(include_url=False)
        # A misspelt required key causes both an "unknown key" and a "missing" error. The first is more helpful.
        reported_error = next((detail for detail in details if detail["type"] == "extra_forbidden"), details[0])
        raise _config_error(model, source, reported_error) from error


def apply_overrides(document: dict[str, Any], settings: Sequence[str]) -> None:
    """Apply `KEY=VALUE` overrides to a TOML document in place. Raises `ConfigError` if one is malformed."""
    for setting in settings:
        key, equals, text = setting.partition("=")
        parts = key_parts(key)
        if not equals or "" in parts:
            raise ConfigError(ON_COMMAND_LINE, setting, "", "must be KEY=VALUE, as in api.listen=127.0.0.1:9000")

        *sections, name = parts
        table = document
        for section in sections:
            if not isinstance(table.get(section), dict):
                table[section] = {}
            table = table[section]
        table[name] = _parse_override_value(text)


def key_parts(key: str) -> list[str]:
    """Split a dotted key into its parts, stripping spaces and quotes."""
    return [part.strip().strip("\"'") for part in key.split(".")]


def _parse_override_value(text: str) -> Any:
    """Parse the value of a `--set` option as TOML, or return it as a string if it is not one TOML value."""
    try:
        document = tomllib.loads(f"value = {text}")
    except (tomllib.TOMLDecodeError, RecursionError):
        return text
    is_single_value = len(document) == 1  # text with a line break could define further keys
    return document["value"] if is_single_value else text


def _syntax_error(source: ConfigFile, problem: str) -> ConfigError:
    """Convert a tomllib message, which ends in '(at line 3, column 8)' or '(at end of document)'."""
    position = re.fullmatch(r"(.*) \(at line (\d+), column (\d+)\)", problem, re.DOTALL)
    if position is None:
        return ConfigError(source.file, "", "", f"is not valid TOML: {problem}", source.text.count("\n") + 1)
    reason, line, column = position.groups()
    return ConfigError(source.file, "", "", f"column {column} is not valid TOML: {reason}", int(line))


def _config_error(model: type[BaseModel], source: ConfigFile, details: "ErrorDetails") -> ConfigError:
    """Convert one of pydantic's validation errors to a `ConfigError` with the key and its place in the file."""
    location = details["loc"]
    key = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in location).removeprefix(".")
    is_in_section = len(location) > 1
    if details["type"] == "missing" and is_in_section:
        return source.error(key, "", "is missing")
    if details["type"] == "missing":
        # For a missing top-level key, explain its purpose with the first sentence of its docstring.
        field = model.model_fields[key]
        purpose = field_descriptions(model)[key].split(". ")[0].rstrip(".")
        example = f", as in {key} = {format_toml_value(field.examples[0])}" if field.examples else ""
        return ConfigError(source.file, key, "", f"is missing: {purpose}{example}")
    return source.error(key, format_toml_value(details["input"]), _describe_validation_error(model, details))


def _describe_validation_error(model: type[BaseModel], details: "ErrorDetails") -> str:
    """Reword one of pydantic's validation errors in terms of TOML."""
    kind = details["type"]
    if kind == "extra_forbidden":
        return _suggest_key(model, [str(part) for part in details["loc"]])
    if kind == "value_error":
        return str(details["ctx"]["error"])
    if kind in ("model_type", "dict_type"):
        return f"must be a table: write [{details['loc'][-1]}] with its keys below"
    return MESSAGES.get(kind) or details["msg"].replace("Input should be", "must be")


def _suggest_key(model: type[BaseModel], location: Sequence[str]) -> str:
    """Return an error message for an unknown key that suggests the closest known key."""
    # Look for a similar key in the section where the unknown key stands.
    *sections, name = location
    parent_model: type[BaseModel] | None = model
    for section in sections:
        # A numeric part is a list index, not a section.
        if parent_model and not section.isdigit():
            parent_model = section_model(parent_model.model_fields[section])
    known_keys = list(parent_model.model_fields) if parent_model else []
    if similar_keys := difflib.get_close_matches(name, known_keys, n=1):
        return f"is an unknown key; did you mean {similar_keys[0]}?"

    # The key may be spelled correctly, but stand in the wrong section.
    for section, field in model.model_fields.items():
        section_type = section_model(field)
        if section_type is not None and name in section_type.model_fields:
            return f"is an unknown key here; {name} belongs in [{section}]"
    if sections and name in model.model_fields:
        return f"is an unknown key here; {name} belongs at the top, before the first [section]"
    return f"is an unknown key; known here: {', '.join(known_keys)}"


def field_descriptions(model: type[BaseModel]) -> dict[str, str]:
    """Return each field's docstring by field name.

    Pydantic could do this, but would parse the source on every start.
    """
    (class_node,) = ast.parse(inspect.getsource(model)).body
    assert isinstance(class_node, ast.ClassDef)
    # Begin with the inherited fields. The recursion ends at the first base class that is not one of our models.
    (base,) = model.__bases__
    descriptions = field_descriptions(base) if issubclass(base, CheckedModel) else {}

    # A field's docstring is the string that follows its declaration.
    for field, next_statement in pairwise(class_node.body):
        match field, next_statement:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                descriptions[name] = " ".join(text.split())
    return descriptions


def section_model(field: FieldInfo) -> type[BaseModel] | None:
    """Return the nested model type of a field, including optional and list fields, or None."""
    kinds = (field.annotation, *get_args(field.annotation))
    return next((kind for kind in kinds if isinstance(kind, type) and issubclass(kind, BaseModel)), None)
