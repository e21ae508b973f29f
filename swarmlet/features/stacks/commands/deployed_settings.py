"""The deployed settings of services, for `swarmlet inspect`."""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated

import typer

from swarmlet.api.schema import services as schema
from swarmlet.cli.output import print_if_machine_readable
from swarmlet.client import ApiClient
from swarmlet.features.stacks.endpoints import GET_SERVICE_CONFIG, ConfigQuery

DeployedSettingsOption = Annotated[
    bool, typer.Option("--settings", help="Print only the deployed settings, one per line.")
]


def show_settings(declared: dict[str, dict[str, object]]) -> None:
    """Print the result of `fetch_deployed_settings`, one setting per line, with control characters escaped."""
    if print_if_machine_readable(declared):
        return
    for service, fields in declared.items():
        print(service)
        for key, value in fields.items():
            for line in _setting_lines(key, value):
                print("  " + "".join(char if char.isprintable() else repr(char)[1:-1] for char in line))


def _setting_lines(key: str, value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for name, part in value.items():
            if part not in (None, "", [], {}):
                yield from _setting_lines(f"{key}.{name}", part)
    else:
        yield f"{key}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"


def fetch_deployed_settings(client: ApiClient, services: list[schema.ServiceView]) -> dict[str, dict[str, object]]:
    """Return each service's deployed settings by their Compose keys. Secrets are redacted."""
    settings = {}
    for service in services:
        declared = client.call(GET_SERVICE_CONFIG, service.id, query=ConfigQuery(mask=True))
        settings[declared.id] = {key: _decode_setting(key, text) for key, text in declared.fields.items()}
    return settings


def _decode_setting(key: str, text: str) -> object:
    """Decode a list or mapping that the API returned as JSON text. Values that users wrote as strings stay strings."""
    if text.startswith(("[", "{")) and not key.startswith(("environment.", "labels.", "annotations.")):
        with suppress(ValueError, RecursionError):
            return json.loads(text)
    return text
