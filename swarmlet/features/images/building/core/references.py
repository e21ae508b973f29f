"""Find and replace the images that a Dockerfile uses. Source: https://docs.docker.com/reference/dockerfile/.

Names are resolved here by BuildKit's rules, so that every engine gets the same base images. Stages that the target does
not need stay as they are, and so do `ONBUILD` triggers, whose names belong to another Dockerfile.
"""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.core.dockerfile import Instruction, split_instructions

_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:(:?[-+?])((?:[^{}]|\{[^{}]*\})*))?\})")
_SOURCE = re.compile(r"(?<=[-,=]from=)[^,]+")


class Platforms(NamedTuple):
    """The platforms of a build, such as `linux/amd64`."""

    target: str
    native: str
    """The engine's own."""


Replace = Callable[[str, str], str]
"""Receives an image's name and the platform that is needed of it, and returns the name for the engine."""


@dataclass
class ImageReplacer:
    """Rewrites one Dockerfile for one platform."""

    platforms: Platforms
    replace: Replace
    contexts: Collection[str] = ()
    """The names of the additional contexts, which take precedence over stages."""
    pins_platforms: bool = False
    """Whether every base image gets its `--platform`. Podman 4.3 would keep an earlier stage's."""

    def rewrite(self, dockerfile: str, args: Mapping[str, str], target: str = "") -> str:
        """Return a Dockerfile with the images of a stage, by default the last, replaced. Raises `ActionFailed`."""
        self._instructions = list(split_instructions(dockerfile))
        self._visited = set[int]()
        self._starts = [index for index, instruction in enumerate(self._instructions) if instruction.keyword == "FROM"]
        if not self._starts:
            return dockerfile
        self._names = [self._instructions[start].stage_name for start in self._starts]

        # A `FROM` sees only the platform's variables and the arguments before the first stage.
        self._variables = _describe_platform("TARGET", self.platforms.target)
        self._variables |= _describe_platform("BUILD", self.platforms.native)
        for instruction in self._instructions[: self._starts[0]]:
            if instruction.keyword != "ARG":
                continue
            for token in instruction.words:
                name, equals, default = token.partition("=")
                if name in args or equals:
                    self._variables[name] = args.get(name, self._expand(default))

        stage = self._find_stage(target, len(self._starts))
        self._visit(len(self._starts) - 1 if stage is None else stage)
        return "".join(instruction.command + instruction.heredocs for instruction in self._instructions)

    def _visit(self, stage: int) -> None:
        if stage in self._visited:
            return
        self._visited.add(stage)
        boundaries = [*self._starts, len(self._instructions)]
        start = boundaries[stage]
        end = boundaries[stage + 1]
        self._instructions[start] = self._rewrite_from(self._instructions[start], stage)
        for index in range(start + 1, end):
            if (instruction := self._instructions[index]).keyword in ("COPY", "RUN"):
                self._instructions[index] = instruction.map_flags(lambda flag: _SOURCE.sub(self._resolve_source, flag))

    def _rewrite_from(self, instruction: Instruction, stage: int) -> Instruction:
        written, *rest = instruction.operands or [""]
        if not (name := self._expand(written)):
            raise ActionFailed("BuildFailed", f"'FROM {written}' names no image: give its ARG a value")

        platform = self._expand("".join(instruction.flags).removeprefix("--platform=")) or self.platforms.target
        flags = instruction.flags
        if (parent := self._find_stage(name, stage)) is not None and name not in self.contexts:
            name = self._use_stage(parent)
        else:
            name = name if name == "scratch" else self.replace(name, platform)
            flags = [f"--platform={platform}"] if self.pins_platforms else flags
        padding = "\n" * instruction.command.count("\n")  # keeps the line numbers in the engine's errors
        return instruction._replace(command=" ".join(("FROM", *flags, name, *rest)) + padding)

    def _resolve_source(self, match: re.Match[str]) -> str:
        name = match[0].strip("\"'")
        if "$" in name:
            raise ActionFailed("BuildFailed", f"from={name} has a variable: add 'FROM {name} AS NAME', and use NAME")
        stage = int(name) if name.isdecimal() else self._find_stage(name, len(self._starts))
        if stage is not None and stage < len(self._starts) and name not in self.contexts:
            return self._use_stage(stage)
        return name if name == "scratch" else self.replace(name, self.platforms.target)

    def _find_stage(self, name: str, before: int) -> int | None:
        for stage in range(before):
            if name and self._names[stage].lower() == name.lower():
                return stage
        return None

    def _use_stage(self, stage: int) -> str:
        self._visit(stage)
        return self._names[stage] or str(stage)

    def _expand(self, token: str) -> str:
        """Substitute the global arguments. Pattern substitutions such as `${A%b}` are left to the engine."""

        def substitute(match: re.Match[str]) -> str:
            name = match[1] or match[2]
            operator = match[3] or ""
            value = self._variables.get(name, "")
            is_set = bool(value) if operator.startswith(":") else name in self._variables
            if operator.endswith("+"):
                return self._expand(match[4]) if is_set else ""
            return self._expand(match[4]) if operator.endswith("-") and not is_set else value

        return _VARIABLE.sub(substitute, re.sub("[\"']", "", token))


def _describe_platform(prefix: str, platform: str) -> dict[str, str]:
    os, architecture, variant, *_ = f"{platform}//".split("/")
    values = {"PLATFORM": platform, "OS": os, "ARCH": architecture, "VARIANT": variant}
    return {prefix + name: value for name, value in values.items()}
