"""The configuration as the agent uses it: checked as a whole, and able to locate an error in its file."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from pydantic import PrivateAttr

from swarmlet.node.config.loader import ConfigError, ConfigFile, parse_config_file
from swarmlet.node.config.rules import find_rule_violations
from swarmlet.node.config.settings import ConfigValues
from swarmlet.node.config.values import format_toml_value


class Config(ConfigValues):
    """The complete configuration of an agent."""

    _source: ConfigFile = PrivateAttr(default=ConfigFile(Path("(no file)"), ""))

    @classmethod
    def load(cls, path: Path, settings: Sequence[str] = ()) -> Self:
        """Read and check a file; `settings` are `KEY=VALUE` texts that override it. Raises `ConfigError`."""
        return cls.parse(ConfigFile.read(path, settings))

    @classmethod
    def parse(cls, source: ConfigFile) -> Self:
        """Parse and validate a configuration file's text. Raises `ConfigError`."""
        config = parse_config_file(cls, source)
        config._source = source
        if violation := next(find_rule_violations(config), None):
            raise config.error(*violation)
        return config

    def reload(self) -> Self:
        """Read the file again, with the same overrides. Raises `ConfigError`."""
        return self.load(self.file, self._source.settings)

    def with_overrides(self, settings: Sequence[str]) -> Self:
        """Return the configuration of the same file with other `KEY=VALUE` overrides. Raises `ConfigError`."""
        return self.parse(ConfigFile(self._source.file, self._source.text, tuple(settings)))

    @property
    def file(self) -> Path:
        """The path of the configuration file."""
        return self._source.file

    def error(self, key: str, message: str, fix: str = "") -> ConfigError:
        """Build an error for a key, with its value and its location in the file."""
        value: Any = self
        for part in key.split("."):
            value = getattr(value, part)
        value_text = "" if value is None else format_toml_value(value)
        return self._source.error(key, value_text, message, fix)
