"""The config file that `swarmlet init` and `swarmlet join` write. An existing file is used unchanged."""

import os
import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import write_atomically
from swarmlet.model.ids import PEER_PORT, Address
from swarmlet.node.config import Config, ConfigError
from swarmlet.node.config.checks import is_local_ip
from swarmlet.node.config.loader import ConfigFile, apply_overrides
from swarmlet.node.config.values import format_toml_value, parse_address

HEADER = "# This host's swarmlet agent. `swarmlet agent example-config` prints every key there is.\n"
NAME_LENGTH_MAX = 63


def default_config_path() -> Path:
    """Return the default config file path: under /etc for root, otherwise under ~/.config."""
    return (Path("/etc") if os.geteuid() == 0 else Path.home() / ".config") / "swarmlet/node.toml"


class PlannedConfig:
    """A validated agent configuration that may not have been written to disk yet."""

    def __init__(self, path: Path, settings: Sequence[str], cluster: str = "", join: Sequence[Address] = ()) -> None:
        """Build the configuration from `KEY=VALUE` settings without writing it. Raises `ConfigError`."""
        settings = _advertise_non_local_address(settings)
        self._new_file_text = "" if strict_paths.exists(path) else _render_config(settings, cluster, join)
        """The content to write, or "" if the file already exists."""
        self.config = Config.parse(ConfigFile(path, self._new_file_text)) if self._new_file_text else Config.load(path)
        # An existing file is never changed, so the options must not contradict it.
        if not self._new_file_text and dict(Config.load(path, settings)) != dict(self.config):
            raise ConfigError(path, "", "", "already exists and differs from the options: edit it, or delete it")

    def write(self) -> None:
        """Write the config file unless it already existed."""
        if self._new_file_text:
            self.config.file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(self.config.file, self._new_file_text.encode())


def _render_config(settings: Sequence[str], cluster: str, join: Sequence[Address]) -> str:
    """Return the text of a new config file: defaults for this host, overridden by the `KEY=VALUE` settings."""
    document: dict[str, Any] = {"name": _host_name(), "address": _wildcard_address()}
    document |= {"cluster": cluster or None, "join": join or None}
    apply_overrides(document, settings)

    # TOML needs the top-level keys before the first section.
    top_level_keys = {}
    sections = {}
    for name, value in document.items():
        if isinstance(value, dict):
            sections[name] = value
        else:
            top_level_keys[name] = value

    text = HEADER + _render_keys(top_level_keys)
    for name, keys in sections.items():
        text += f"\n[{name}]\n{_render_keys(keys)}"
    return text


def _render_keys(keys: dict[str, Any]) -> str:
    """Return one TOML assignment per line, leaving out the keys whose value is None."""
    lines = []
    for key, value in keys.items():
        is_bare_key = re.fullmatch(r"[\w-]+", key, re.ASCII)
        toml_key = key if is_bare_key else format_toml_value(key)
        if value is not None:
            lines.append(f"{toml_key} = {format_toml_value(value)}\n")
    return "".join(lines)


def _host_name() -> str:
    """Return the host's short name, reduced to the characters and length that a node name may have."""
    short_name = socket.gethostname().partition(".")[0].lower()
    return re.sub(r"[^a-z0-9_-]", "-", short_name)[:NAME_LENGTH_MAX].strip("-_")


def _wildcard_address() -> str:
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"


def _advertise_non_local_address(settings: Sequence[str]) -> Sequence[str]:
    """If `address` is on none of this host's interfaces (as behind 1:1 NAT), advertise it and listen on a wildcard."""
    overrides: dict[str, Any] = {}
    apply_overrides(overrides, settings)
    with suppress(ValueError):  # a malformed address is reported with the other keys
        address = parse_address(overrides.get("address"), PEER_PORT)
        if not is_local_ip(address.host):
            # Later settings win: the user's own `advertise` overrides this one, and the wildcard overrides `address`.
            return [f'advertise="{address}"', *settings, f'address="{Address(_wildcard_address(), address.port)}"']
    return settings
