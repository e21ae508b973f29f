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
"""Matches `$NAME` and `${NAME:-word}`. The groups are the plain name, the braced name, the operator and the word."""
_FROM_OPTION_VALUE = re.compile(r"(?<=[-,=]from=)[^,]+")
"""Matches the value in `--from=NAME` and in a mount's `from=NAME`."""


class Platforms(NamedTuple):
    """The platforms of a build, such as `linux/amd64`."""

    target: str
    native: str
    """The platform on which the engine itself runs."""


Replace = Callable[[str, str], str]
"""Receives an image's name in the Dockerfile and its required platform, and returns the name for the engine."""


@dataclass
class ImageReplacer:
    """Rewrites one Dockerfile for one platform."""

    platforms: Platforms
    replace: Replace
    contexts: Collection[str] = ()
    """The names of the additional contexts, which take precedence over stages."""
    pins_platforms: bool = False
    """Whether every `FROM` of an image gets `--platform`. Podman 4.3 would otherwise keep an earlier stage's."""

    def rewrite(self, dockerfile: str, args: Mapping[str, str], target: str = "") -> str:
        """Replace the images that the target stage, by default the last, depends on. Raises `ActionFailed`."""
        self._instructions = list(split_instructions(dockerfile))
        self._rewritten_stages = set[int]()
        self._stage_starts = [
            index for index, instruction in enumerate(self._instructions) if instruction.keyword == "FROM"
        ]
        if not self._stage_starts:
            return dockerfile
        self._stage_names = [self._instructions[start].stage_name for start in self._stage_starts]

        # A `FROM` sees only the platform's variables and the arguments before the first stage.
        self._variables = _describe_platform("TARGET", self.platforms.target)  # TARGETOS, TARGETARCH and so on
        self._variables |= _describe_platform("BUILD", self.platforms.native)
        for instruction in self._instructions[: self._stage_starts[0]]:
            if instruction.keyword != "ARG":
                continue
            for token in instruction.words:
                name, equals, default = token.partition("=")
                has_default = bool(equals)
                if name in args or has_default:  # otherwise the variable stays unset
                    self._variables[name] = args.get(name, self._expand(default))

        # Start at the target stage, which defaults to the last one.
        stage = self._find_stage(target, len(self._stage_starts))
        self._rewrite_stage(len(self._stage_starts) - 1 if stage is None else stage)
        return "".join(instruction.command + instruction.heredocs for instruction in self._instructions)

    def _rewrite_stage(self, stage: int) -> None:
        """Replace the images in one stage, and recursively in the stages that it uses."""
        if stage in self._rewritten_stages:
            return
        self._rewritten_stages.add(stage)
        boundaries = [*self._stage_starts, len(self._instructions)]
        start = boundaries[stage]
        end = boundaries[stage + 1]
        self._instructions[start] = self._rewrite_from(self._instructions[start], stage)
        for index in range(start + 1, end):
            if (instruction := self._instructions[index]).keyword in ("COPY", "RUN"):
                self._instructions[index] = instruction.map_flags(
                    lambda flag: _FROM_OPTION_VALUE.sub(self._resolve_source, flag)
                )

    def _rewrite_from(self, instruction: Instruction, stage: int) -> Instruction:
        """Return a stage's `FROM` with its variables expanded and its base image replaced."""
        unexpanded_name, *as_clause = instruction.operands or [""]
        if not (name := self._expand(unexpanded_name)):
            raise ActionFailed("BuildFailed", f"'FROM {unexpanded_name}' names no image: give its ARG a value")

        platform = self._expand("".join(instruction.flags).removeprefix("--platform=")) or self.platforms.target
        flags = instruction.flags
        # The base is either an earlier stage or an image. An additional context overrides a stage of the same name.
        if (parent := self._find_stage(name, stage)) is not None and name not in self.contexts:
            name = self._use_stage(parent)
        else:
            name = name if name == "scratch" else self.replace(name, platform)
            flags = [f"--platform={platform}"] if self.pins_platforms else flags
        padding = "\n" * instruction.command.count("\n")  # keeps the line numbers in the engine's errors
        return instruction._replace(command=" ".join(("FROM", *flags, name, *as_clause)) + padding)

    def _resolve_source(self, match: re.Match[str]) -> str:
        """Return the replacement for the stage number, stage name or image in a `from=` option."""
        name = match[0].strip("\"'")
        if "$" in name:
            raise ActionFailed("BuildFailed", f"from={name} has a variable: add 'FROM {name} AS NAME', and use NAME")
        stage = int(name) if name.isdecimal() else self._find_stage(name, len(self._stage_starts))
        # A number may be beyond the last stage, and an additional context overrides a stage of the same name.
        if stage is not None and stage < len(self._stage_starts) and name not in self.contexts:
            return self._use_stage(stage)
        return name if name == "scratch" else self.replace(name, self.platforms.target)

    def _find_stage(self, name: str, before: int) -> int | None:
        """Return the number of the first stage with a name, searching only the stages below the number `before`."""
        for stage in range(before):
            if name and self._stage_names[stage].lower() == name.lower():
                return stage
        return None

    def _use_stage(self, stage: int) -> str:
        """Rewrite a stage that another stage depends on, and return the name or number that refers to it."""
        self._rewrite_stage(stage)
        return self._stage_names[stage] or str(stage)

    def _expand(self, token: str) -> str:
        """Substitute the global arguments. Pattern substitutions such as `${A%b}` are left to the engine."""

        def substitute(match: re.Match[str]) -> str:
            plain_name, braced_name, operator, alternative = match.groups(default="")
            name = plain_name or braced_name
            value = self._variables.get(name, "")
            # As in a shell, an operator with a colon treats an empty variable as unset.
            is_set = bool(value) if operator.startswith(":") else name in self._variables
            if operator.endswith("+"):  # `${NAME:+word}` gives the word only if NAME is set
                return self._expand(alternative) if is_set else ""
            return self._expand(alternative) if operator.endswith("-") and not is_set else value

        return _VARIABLE.sub(substitute, re.sub("[\"']", "", token))


def _describe_platform(prefix: str, platform: str) -> dict[str, str]:
    """Return BuildKit's predefined arguments for a platform, such as `TARGETOS` for the prefix `TARGET`."""
    os, architecture, variant, *_ = f"{platform}//".split("/")  # the slashes make missing parts empty
    values = {"PLATFORM": platform, "OS": os, "ARCH": architecture, "VARIANT": variant}
    return {prefix + name: value for name, value in values.items()}
