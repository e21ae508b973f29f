"""Rewrite a Dockerfile to avoid Podman's known faults. Source: https://docs.docker.com/reference/dockerfile/.

- Podman's cache ignores changes to files under `RUN --mount=type=bind` (containers/buildah#5400), and to a heredoc
  that follows an `ARG` (containers/buildah#5656). It does compare arguments, so such a step gets one with a hash.
- Its cache also ignores the platform of a stage that starts from `scratch`.
- Podman 4.3 needs absolute mount targets. Up to 5.4 it lacks `--link`, which is an optimization and is dropped.
- Cache mounts are shared by all builds of an engine, so their ids get a scope.
- Podman's API takes build arguments in the URL, which it logs. On a node they go into the `ARG`s instead.
- The layer cache is shared too. A label at the start of each stage gives every stack its own, and marks it for `cache`.

This is not a security boundary: instructions that are not understood pass unchanged.
"""

import hashlib
import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.core.messages import CACHE_LABEL, CACHE_MOUNTS_LABEL, NODE_ARG

CACHE_KEY_ARG = "SWARMLET_CACHE_KEY"
UNSAFE_TRIGGER = "has ONBUILD with ADD, --from or --mount, which a node does not run: build on your machine"
REFUSED_TRIGGER = "REFUSEDTRIGGER ."
"""An unknown instruction, which takes the place of an unsafe trigger in a base image."""
_HEREDOC = re.compile(r"""(?:^|\s)\d*<<(-?)(["']?)([A-Za-z_][\w.-]*)\2""")
"""Matches `<<-"END"`. The groups are the dash that strips tabs, the quote, and the delimiter."""
_RELATIVE_TARGET = re.compile(r"([,=](?:target|dst|destination)=)([^/$,\"'][^,]*)")
"""Matches a mount's target that is a relative path. The groups are the option's name and the path."""
_REMOTE_SOURCE = re.compile(r"""[\["']*(\$|git@|\w+://)""")
"""Matches the start of an `ADD` source that is a URL, a Git address or a variable."""
_SAFE_TRIGGER = re.compile(r"(?!ADD)[A-Z]+ +(--ch(own|mod)=[\w:]+ +)*[^-\s\\][^\n\r]*", re.IGNORECASE | re.ASCII)
"""Matches one line with any instruction but `ADD`, and with no flags but `--chown` and `--chmod`."""
_WORD = re.compile(r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|\\.|\S)+""")
_OTHER_MOUNT = re.compile(r"[=,](type=(cache|tmpfs|secret|ssh)\b|from=)")
"""Matches a mount that does not come from the context."""
_PLAIN_SOURCE = re.compile(r"\.?[\w*?@+-][\w*?@+./-]*")
"""Matches a path below the context without variables, quotes or character classes."""
_PROXY_ARG = re.compile(r"(https?|ftp|no|all)_proxy", re.IGNORECASE)


class Instruction(NamedTuple):
    """An instruction of a Dockerfile. A comment or an empty line has no keyword."""

    keyword: str
    command: str
    """Its lines, without those of its heredocs."""
    heredocs: str

    @property
    def words(self) -> list[str]:
        """The words after the keyword, with their quotes."""
        return _WORD.findall(_join_lines(self.command))[1:]

    @property
    def flags(self) -> list[str]:
        """The leading words, such as `--from=build`."""
        return list(takewhile(lambda token: token.startswith("--"), self.words))

    @property
    def operands(self) -> list[str]:
        """The words after the flags."""
        return self.words[len(self.flags) :]

    @property
    def stage_name(self) -> str:
        """The name after the `AS` of a `FROM`, or ""."""
        return "".join(self.operands[2:3])  # the operands are IMAGE, AS and NAME

    def map_flags(self, change: Callable[[str], str]) -> "Instruction":
        """Return the instruction with each flag changed in place."""
        rewritten = ""
        rest = self.command
        for flag in self.flags:
            # The pattern also matches whole comment lines, so that a flag in a comment is skipped.
            matches = re.finditer(rf"(?m)^\s*#.*|({re.escape(flag)})", rest)
            if flag_match := next((match for match in matches if match[1]), None):
                rewritten = rewritten + rest[: flag_match.start()] + change(flag)
                rest = rest[flag_match.end() :]
        return self._replace(command=rewritten + rest)


def list_source_patterns(dockerfile: str) -> list[str]:
    """Return patterns for the paths of the context that a Dockerfile reads. In doubt, that is all of them."""
    patterns = []
    for instruction in split_instructions(dockerfile):
        flags = instruction.flags
        if any(flag.startswith("--mount") and not _OTHER_MOUNT.search(flag) for flag in flags):
            return ["*"]
        if instruction.keyword in ("COPY", "ADD") and not any(flag.startswith("--from") for flag in flags):
            patterns += [posixpath.normpath(source.lstrip("/")) for source in instruction.operands[:-1]]
    # Without any, the base image may copy the context with `ONBUILD`.
    is_plain = all(_PLAIN_SOURCE.fullmatch(pattern) for pattern in patterns)
    return patterns if patterns and is_plain else ["*"]


def adapt_to_podman(dockerfile: str, scope: str, platform: str, hash_sources: Callable[[str], str]) -> str:
    """Return a Dockerfile whose steps Podman runs and caches correctly.

    Args:
        dockerfile: The original text.
        scope: The name of the builds that may share cache mounts.
        platform: The platform to build for.
        hash_sources: Returns a hash of the context's files at a path, or of all the build's inputs for "".
    """

    parts = list[str]()
    stage = ""
    workdirs: dict[str, str] = {}  # by stage name, and "" while only the base image knows the directory
    for instruction in split_instructions(dockerfile):
        keyword = instruction.keyword
        first_operand = "".join(instruction.operands[:1]).strip("\"'")

        # Track the working directory, because Podman 4.3 needs absolute mount targets.
        if keyword == "FROM":
            stage = instruction.stage_name
            workdirs[stage] = workdirs.get(first_operand, "")  # inherited if the base is an earlier stage
        workdir = workdirs.get(stage, "")
        if keyword == "WORKDIR":
            if first_operand.startswith(("/", "$")):
                workdirs[stage] = first_operand
            else:  # a relative path, which leaves an unknown directory ("") unknown
                workdirs[stage] = _join_paths(workdir, first_operand) if workdir else ""

        # Podman's cache ignores the content of heredocs and bind mounts, but compares arguments. So an `ARG` with the
        # hash of that content goes before the step.
        untracked_inputs = [instruction.heredocs] if instruction.heredocs and keyword == "RUN" else []
        for flag in instruction.flags:
            if not flag.startswith("--mount="):
                continue
            options = _parse_mount(flag)
            if options.get("type", "bind") == "bind":
                source = options.get("source") or options.get("src") or "."
                is_plain_path = "from" not in options and not re.search("[$'\"]", source)
                hashed_path = source if is_plain_path else ""  # "" stands for all the build's inputs
                untracked_inputs.append(hash_sources(hashed_path))
        if untracked_inputs:
            parts.append(f"ARG {CACHE_KEY_ARG}_{len(parts)}={_hash(' '.join(untracked_inputs))}\n")

        adapted = instruction.map_flags(partial(_adapt_flag, scope, workdir))
        parts.append(adapted.command + instruction.heredocs)
        # Podman's cache ignores the platform of a `scratch` stage, so an `ARG` names it.
        if keyword == "FROM" and first_operand == "scratch":
            parts.append(f"ARG {CACHE_KEY_ARG}_{_hash(platform)}=1\n")
    return "".join(parts)


def prepare_for_node(dockerfile: str, args: Mapping[str, str], stack: str) -> str:
    """Return the Dockerfile for a build on a cluster node. Raises `ActionFailed`.

    The arguments' values become the defaults of the `ARG` instructions, because Podman would log values that are passed
    to its API. Each stage gets a label that gives the stack its own layer cache.
    """

    def declare(name: str) -> str:
        """Return an `ARG` instruction whose default is the argument's value."""
        if "\n" in args[name] or "\r" in args[name]:
            problem = f"the build argument {name} has several lines, which a build on a node does not support"
            raise ActionFailed("BuildFailed", f"{problem}: pass it as a build secret")
        escaped = re.sub(r'["$\\]', r"\\\g<0>", args[name])
        return f'ARG {name}="{escaped}"\n'

    parts = []
    for instruction in split_instructions(dockerfile):
        keyword, command, heredocs = instruction
        if keyword == "ONBUILD" and not is_safe_trigger(" ".join(instruction.words)):
            raise ActionFailed("BuildFailed", f"the Dockerfile {UNSAFE_TRIGGER}")
        # `ADD URL` is refused, because Podman would download the URL from within the host's network. So is `ADD $NAME`,
        # because the base image's ENV could set that variable to a URL.
        if keyword == "ADD" and any(map(_REMOTE_SOURCE.match, instruction.operands[:-1])):
            problem = "on a node, a source of ADD cannot be a URL or begin with a variable"
            raise ActionFailed(
                "BuildFailed", f"{problem}: download it with RUN, write ./$NAME, or build on your machine"
            )

        # Split an `ARG` into one instruction per name. A name without a given value keeps its own default.
        if keyword == "ARG":
            for token in instruction.words:
                name = token.partition("=")[0]
                parts.append(declare(name) if name in args else f"ARG {token}\n")
        else:
            parts.append(command + heredocs)
        if keyword == "FROM":
            # `NODE_ARG` marks the processes of the build, so that the node can end them.
            parts.append(f"ARG {NODE_ARG}\n")
            parts += map(declare, filter(_PROXY_ARG.fullmatch, args))  # proxy arguments apply without an `ARG`
    return label_stages("".join(parts), stack)


def label_stages(dockerfile: str, stack: str) -> str:
    """Return the result of `adapt_to_podman` with the labels of the build cache at the start of each stage."""
    instructions = list(split_instructions(dockerfile))
    cache_mounts = set()
    for instruction in instructions:
        for flag in instruction.flags:
            options = _parse_mount(flag)
            if options.get("type") == "cache" and "id" in options:
                owner = [options[key] if options.get(key, "").isdecimal() else "0" for key in ("uid", "gid")]
                cache_mounts.add(":".join((options["id"], *owner)))

    label = f"LABEL {CACHE_LABEL}={stack}"
    if cache_mounts:
        label += f" {CACHE_MOUNTS_LABEL}={','.join(sorted(cache_mounts))}"
    parts = []
    for instruction in instructions:
        parts.append(instruction.command + instruction.heredocs)
        if instruction.keyword == "FROM":
            parts.append(f"{label}\n")
    return "".join(parts)


def is_safe_trigger(trigger: str) -> bool:
    """Return whether a base image's `ONBUILD` trigger certainly neither downloads nor reads another image."""
    return _SAFE_TRIGGER.fullmatch(trigger) is not None


def split_instructions(dockerfile: str) -> Iterator[Instruction]:
    """Yield a Dockerfile's instructions, comments and empty lines."""
    lines = (f"{line}\n" for line in dockerfile.replace("\r\n", "\n").removesuffix("\n").split("\n"))
    for line in lines:
        if _is_blank_or_comment(line):
            yield Instruction("", line, "")
            continue
        command = line
        last_line = line
        # A backslash continues the command, also across comments and empty lines.
        while last_line.rstrip().endswith("\\") or _is_blank_or_comment(last_line):
            last_line = next(lines, "")
            if not last_line:
                break
            command += last_line

        keyword = line.split()[0].upper()
        heredocs = _read_heredocs(command, lines) if keyword in ("RUN", "COPY", "ADD") else ""
        yield Instruction(keyword, command, heredocs)


def _read_heredocs(command: str, lines: Iterator[str]) -> str:
    """Consume and return the lines of a command's heredocs, including their delimiters."""
    heredocs = ""
    for strips_tabs, _, delimiter in _HEREDOC.findall(_join_lines(command)):
        for line in lines:
            heredocs += line
            content = line.lstrip("\t") if strips_tabs else line
            if content == f"{delimiter}\n":
                break
    return heredocs


def _adapt_flag(scope: str, workdir: str, flag: str) -> str:
    """Drop `--link`, make a mount's target absolute, and scope a cache mount's id. Other flags are unchanged."""
    if not flag.startswith("--mount="):
        # `--link` is only an optimization, and Podman lacks it up to 5.4.
        return "" if flag in ("--link", "--link=true") else flag
    if workdir:
        flag = _RELATIVE_TARGET.sub(lambda match: match[1] + _join_paths(workdir, match[2]), flag)
    options = _parse_mount(flag)
    if options.get("type") != "cache":
        return flag

    # All builds of an engine share its cache mounts. The scope in the id keeps each stack's caches separate.
    name = options.get("id") or options.get("target") or options.get("dst") or options.get("destination")
    other_options = (option for option in flag.removeprefix("--mount=").split(",") if not option.startswith("id="))
    return "--mount=" + ",".join((*other_options, f"id={_hash(f'{scope} {name}')}"))


def _is_blank_or_comment(line: str) -> bool:
    return line.lstrip()[:1] in ("", "#")


def _join_lines(command: str) -> str:
    """Join an instruction's lines into one, without the continuation backslashes and the comments."""
    joined = ""
    for line in command.split("\n"):
        if not _is_blank_or_comment(line):
            joined += re.sub(r"\\\s*$", "", line)
    return joined


def _join_paths(directory: str, path: str) -> str:
    return posixpath.normpath(f"{directory.rstrip('/')}/{path}")


def _parse_mount(flag: str) -> dict[str, str]:
    """Return the options of a `--mount=NAME=VALUE,...` flag by name."""
    options = {}
    for option in flag.removeprefix("--mount=").split(","):
        name, _, value = option.partition("=")
        options[name] = value
    return options


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
