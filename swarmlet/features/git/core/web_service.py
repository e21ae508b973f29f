"""The Compose file for a repository that has only a Dockerfile: one web service.

Only the Dockerfile's own instructions count. Those of its base image are not known before the build.
"""

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from msgspec import Struct, field

from swarmlet.features.images.building.core.dockerfile import Instruction, split_instructions

SERVICE = "web"
DEFAULT_PORT = 8080
PORT_MAX = 65_535
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?-([^}]*))?\})")


class Stage(Struct):
    """What a stage of a Dockerfile declares."""

    ports: list[int] = field(default_factory=list)
    """The TCP ports of its `EXPOSE` instructions."""
    volumes: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)


def read_last_stage(dockerfile: str) -> Stage:
    """Return the declarations of the stage that becomes the image, with those of the stages that it extends."""
    preamble = Stage()  # collects the ARGs before the first FROM
    stage = preamble
    named_stages: dict[str, Stage] = {}
    for instruction in split_instructions(dockerfile):
        if instruction.keyword == "FROM" and instruction.operands:
            base = named_stages.get(instruction.operands[0].lower(), Stage(variables=preamble.variables))
            stage = Stage(list(base.ports), list(base.volumes), dict(base.variables))
            named_stages[instruction.stage_name.lower()] = stage
        elif instruction.keyword in ("ARG", "ENV"):
            _add_variables(stage, instruction)
        elif instruction.keyword == "EXPOSE":
            for operand in instruction.operands:
                if port := _parse_port(_expand(operand, stage.variables)):
                    stage.ports.append(port)
        elif instruction.keyword == "VOLUME":
            # Both forms: `VOLUME /a /b` and `VOLUME ["/a", "/b"]`.
            words = re.findall(r'"([^"]+)"|([^\s",\[\]]+)', " ".join(instruction.operands))
            stage.volumes += [_expand(quoted or bare, stage.variables) for quoted, bare in words]
    return stage


def choose_port(stage: Stage, stored_variables: Mapping[str, str]) -> int:
    """Return the port of the service: the first exposed one, or else the variable `PORT`, or else the default."""
    if stage.ports:
        return stage.ports[0]
    variables = {**stage.variables, **stored_variables}
    return _parse_port(variables.get("PORT", "")) or DEFAULT_PORT


def build_compose_document(stage: Stage, stored_variables: Mapping[str, str], host: str) -> dict[str, Any]:
    """Return the Compose file. The service gets all stored variables, and a route if there is a host."""
    port = choose_port(stage, stored_variables)
    # A name without a value takes the stored one, so that the file holds no secret.
    environment: dict[str, str | None] = dict.fromkeys(sorted(stored_variables))
    environment["PORT"] = str(port)
    service: dict[str, Any] = {"build": ".", "environment": environment, "expose": [str(port)]}
    if host:
        service["x-swarmlet"] = {"ingress": [{"host": host, "port": port}]}

    document: dict[str, Any] = {"services": {SERVICE: service}}
    targets = sorted({"/" + path.strip("/") for path in stage.volumes})
    if targets:
        service["volumes"] = [{"type": "volume", "source": _name_volume(path), "target": path} for path in targets]
        document["volumes"] = {_name_volume(path): {} for path in targets}
    return document


def _add_variables(stage: Stage, instruction: Instruction) -> None:
    operands = instruction.operands
    if instruction.keyword == "ENV" and operands and "=" not in operands[0]:
        operands = [f"{operands[0]}={' '.join(operands[1:])}"]  # the old form, `ENV NAME VALUE`
    for operand in operands:
        name, has_value, value = operand.partition("=")
        if has_value:
            stage.variables[name] = _expand(value, stage.variables)


def _expand(word: str, variables: Mapping[str, str]) -> str:
    """Return a word without its quotes, and with its variables replaced. Unknown ones stay."""

    def look_up(match: re.Match[str]) -> str:
        # The groups are the name in `$NAME`, the name in `${NAME}`, and the default in `${NAME:-default}`.
        return variables.get(match[1] or match[2]) or match[3] or match[0]

    return _VARIABLE.sub(look_up, word.strip("\"'"))


def _parse_port(text: str) -> int | None:
    match = re.fullmatch(r"([0-9]{1,5})(/tcp)?", text.lower())
    return int(match[1]) if match and 0 < int(match[1]) <= PORT_MAX else None


def _name_volume(path: str) -> str:
    """Return a name that depends only on the path, so that the volume is the same in every commit."""
    name = re.sub(r"[^a-z0-9]+", "-", path.lower()).strip("-")
    if re.fullmatch(r"(/[a-z0-9]+)+", path):
        return name
    # Otherwise /app-data would share the volume of /app/data.
    return f"{name}_{sha256(path.encode()).hexdigest()[:6]}"
