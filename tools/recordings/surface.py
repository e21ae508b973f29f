"""Lists the documented commands, options, configuration keys, cluster settings, Compose keys and API routes."""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import typer
from pydantic import BaseModel
from typer.core import TyperGroup

from swarmlet.compose.keys import KeySupport
from swarmlet.compose.top_level import KEYS
from swarmlet.main.cli import app
from swarmlet.main.features import load_routes
from swarmlet.node.config.cluster_keys import is_cluster_key
from swarmlet.node.config.loader import section_model
from swarmlet.node.config.validated import Config


class Name(NamedTuple):
    kind: str
    text: str
    """As the changelog quotes it: `volume rm`, `volume rm --force`, `ingress.http_port` or `GET /v1/nodes`."""


def collect_surface() -> set[Name]:
    names = {*_list_commands(typer.main.get_command(app), []), *_list_keys(Config, [])}
    for path, key in KEYS.items():
        if "x-swarmlet" in path and key.support is KeySupport.SUPPORTED:
            names.add(Name("compose", path.removeprefix("services.*.")))
    for routes in load_routes():
        for route in routes.items:
            names.add(Name("route", f"{route.endpoint.method} {route.endpoint.path}"))
    return names


def format_names(names: Iterable[Name]) -> str:
    return "".join(f"{name.kind}\t{name.text}\n" for name in sorted(names))


def parse_names(text: str) -> set[Name]:
    return {Name(*line.split("\t")) for line in text.splitlines()}


def _list_commands(command: Any, path: list[str]) -> Iterator[Name]:
    for parameter in command.params:
        if parameter.param_type_name == "option" and not parameter.hidden:
            for option in (*parameter.opts, *parameter.secondary_opts):
                yield Name("option", " ".join([*path, option]))
    if not isinstance(command, TyperGroup):
        yield Name("command", " ".join(path))
        return

    if path and (command.invoke_without_command or getattr(command, "default_command", None)):
        yield Name("command", " ".join(path))
    context = typer.Context(command)
    for name in command.list_commands(context):
        subcommand: Any = command.get_command(context, name)
        if not subcommand.hidden:
            yield from _list_commands(subcommand, [*path, name])


def _list_keys(model: type[BaseModel], path: list[str]) -> Iterator[Name]:
    for name, field in model.model_fields.items():
        key = ".".join([*path, name])
        if section := section_model(field):
            yield from _list_keys(section, [*path, name])
        else:
            yield Name("setting" if is_cluster_key(key) else "key", key)
