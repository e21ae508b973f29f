"""Configuration files for tests."""

from pathlib import Path

from swarmlet.node.config import Config, ConfigError
from swarmlet.node.config.loader import ConfigFile

LOOPBACK = 'name = "node1"\naddress = "127.0.0.1:8421"\n'
"""All that a file needs, for a node whose peers are on its own host."""
FILE = Path("/etc/swarmlet/node.toml")


def a_config(text: str = "", file: Path = FILE) -> Config:
    """What a file with the two needed keys and this text makes."""
    return Config.parse(ConfigFile(file, LOOPBACK + text))


def the_error_of(text: str) -> ConfigError:
    """The error of a file with just this text; fails when it is accepted."""
    try:
        config = Config.parse(ConfigFile(FILE, text))
    except ConfigError as error:
        assert "\n" not in str(error), "an error is one line"
        assert str(error).startswith(str(FILE)), "an error names its file"
        return error
    raise AssertionError(f"accepted: {config!r}")
