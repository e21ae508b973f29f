"""Agent configuration: a TOML file, its typed model and one-line validation errors."""

from swarmlet.node.config.checks import (
    address_now,
    advertised_address,
    check_engine,
    check_host,
    is_running,
    load_secrets,
)
from swarmlet.node.config.example import example
from swarmlet.node.config.reading import ConfigError
from swarmlet.node.config.settings import ApiSettings, Config
