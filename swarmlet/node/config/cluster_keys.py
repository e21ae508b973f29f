"""The configuration keys that the cluster stores, and the conversion of their values to and from text.

Every other key belongs to a host. All nodes and backups hold these values in plaintext, so no secret may be among them.
"""

import difflib
import shlex
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel

from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.settings import SET_COMMAND
from swarmlet.node.config.loader import ConfigError, ConfigFile, key_parts, parse_config_file
from swarmlet.node.config.validated import Config
from swarmlet.node.config.values import format_toml_value

ModelT = TypeVar("ModelT", bound=BaseModel)
CLUSTER_SCOPES = (
    "scheduling", "store", "scanning", "logs", "alerts.disk_hours", "proxy.dynamic_ports", "proxy.drain_s",
    "ingress.acme", "ingress.nodes", "ingress.http_port", "ingress.https_port", "ingress.trusted_proxies",
    "ingress.internal_networks", "ingress.access_log", "ingress.domain", "ingress.dns_hosts", "updates", "backups",
    "api.public",
)  # fmt: skip
"""The sections and single keys that the cluster stores. Agent components apply them in their `configure` methods."""
PLACEHOLDER_NODE = 'name = "new"\naddress = "192.0.2.1"\ndata_dir = "/var/lib/swarmlet"'
"""A minimal configuration file with the required keys, so that single keys can be validated without a real node."""


class BadSetting(SwarmletError):
    """A key is not a cluster setting, or its value is invalid."""


def is_cluster_key(key: str) -> bool:
    """Return whether a dotted key or section lies in the cluster's part of the configuration."""
    return any(key == scope or key.startswith(f"{scope}.") for scope in CLUSTER_SCOPES)


def _walk_keys(section: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, type[BaseModel]]]:
    """Yield every dotted key below a section, with the model of the section that directly contains the key."""
    for name, field in section.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from _walk_keys(field.annotation, f"{prefix}{name}.")
        else:
            yield prefix + name, section


CLUSTER_KEYS = {key: section for key, section in _walk_keys(Config) if is_cluster_key(key)}
"""For each dotted cluster key, the model of the section that defines it."""
DEFAULTS = {key: section.model_fields[key.rpartition(".")[2]].default for key, section in CLUSTER_KEYS.items()}


def check_key(key: str) -> None:
    """Raise `BadSetting` with a suggestion unless the key is a cluster setting."""
    if key in CLUSTER_KEYS:
        return
    if key in dict(_walk_keys(Config)):
        raise BadSetting(f"{key} belongs to each host: set it in the node's configuration file, and restart its agent")

    # Suggest the keys that contain the given name as a whole part, or else the closest spelling.
    similar_keys = [cluster_key for cluster_key in CLUSTER_KEYS if f".{key}." in f".{cluster_key}."]
    similar_keys = similar_keys or difflib.get_close_matches(key, CLUSTER_KEYS, n=1)
    hint = f"did you mean {' or '.join(similar_keys)}?" if similar_keys else "see 'swarmlet cluster settings ls'"
    raise BadSetting(f"{quote_for_message(key)} is not a cluster setting; {hint}")


def parse_value(key: str, text: str) -> Any:
    """Parse the value of a cluster setting as `--set` does. Raises `BadSetting`."""
    check_key(key)
    try:
        config = parse_config_file(Config, ConfigFile(Path("/"), PLACEHOLDER_NODE, (f"{key}={text}",)))
    except ConfigError as error:
        raise BadSetting(f"{error.key}: {error.message}") from error
    value = attrgetter(key)(config)
    # Parsing has made the path absolute, so the original text must be checked.
    if isinstance(value, Path) and not text.lstrip("\"'").startswith("/"):
        raise BadSetting(f"{key}: must be an absolute path on the voters")
    return value


def extract_values(config: Config) -> dict[str, str]:
    """Return the cluster settings that a configuration gives explicitly, in TOML syntax."""
    values = {}
    for key in CLUSTER_KEYS:
        section, _, name = key.rpartition(".")
        explicitly_set_names = attrgetter(section)(config).model_fields_set
        if name in explicitly_set_names:
            values[key] = format_toml_value(attrgetter(key)(config))
    return values


def replace_values(config: Config, values: Mapping[str, Any]) -> Config:
    """Return a host's configuration with the cluster's parsed values, and with defaults for the other cluster keys."""
    for key, default in DEFAULTS.items():
        config = _replace_dotted_key(config, key, values.get(key, default))
    return config


def parse_cluster_overrides(overrides: Sequence[str]) -> dict[str, str]:
    """Validate a new node's `KEY=VALUE` texts, and return the cluster settings among them. Raises `ConfigError`."""
    return extract_values(Config.parse(ConfigFile(Path("/etc/swarmlet/node.toml"), PLACEHOLDER_NODE, tuple(overrides))))


def select_host_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the `KEY=VALUE` texts that belong in a host's file."""
    host_overrides = []
    for text in overrides:
        key = ".".join(key_parts(text.partition("=")[0]))
        if not is_cluster_key(key):
            host_overrides.append(text)
    return host_overrides


def format_set_command(values: Mapping[str, str]) -> str:
    """Return the shell command that stores values in the cluster."""
    return " ".join([SET_COMMAND, *(f"{key}={shlex.quote(_unquote(text))}" for key, text in values.items())])


def _unquote(text: str) -> str:
    """Drop the quotes of a simple string, which `--set` does not need."""
    return text.strip('"') if "\\" not in text else text


def _replace_dotted_key(section: ModelT, key: str, value: Any) -> ModelT:
    """Return a copy of a frozen section in which a dotted key has a new value."""
    name, _, remaining_key = key.partition(".")
    new_value = _replace_dotted_key(getattr(section, name), remaining_key, value) if remaining_key else value
    return section.model_copy(update={name: new_value})
