"""Rewrite a Dockerfile to avoid Podman's known faults. Source: https://docs.docker.com/reference/dockerfile/.

- Podman's cache ignores changes to files under `RUN --mount=type=bind` (containers/buildah#5400), and to a heredoc
  that follows an `ARG` (containers/buildah#5656). It does compare arguments, so such a step gets one with a hash.
- Its cache also ignores the platform of a stage that starts from `scratch`.
- Cache mounts are shared by all builds of an engine, so their ids get a scope.
- Podman's API takes build arguments in the URL, which it logs. On a node they go into the `ARG`s instead.
- A node's layer cache is shared too. A label at the start of each stage gives every stack its own.

This is not a security boundary: instructions that are not understood pass unchanged.
"""

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping

from swarmlet.errors import ActionFailed
from swarmlet.images.building.core.messages import CACHE_LABEL, NODE_ARG

CACHE_KEY_ARG = "SWARMLET_CACHE_KEY"
_HEREDOC = re.compile(r"""(?:^|\s)\d*<<(-?)(["']?)([A-Za-z_][\w.-]*)\2""")
_MOUNT = re.compile(r"(?<=\s--mount=)[^\s\\]+")
_WORD = re.compile(r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|\\.|\S)+""")
_PROXY_ARG = re.compile(r"(https?|ftp|no|all)_proxy", re.IGNORECASE)


def add_cache_keys(dockerfile: str, scope: str, platform: str, hash_sources: Callable[[str], str]) -> str:
    """Return a Dockerfile whose steps Podman caches correctly.

    Args:
        dockerfile: The original text.
        scope: The name of the builds that may share cache mounts.
        platform: The platform to build for.
        hash_sources: Returns a hash of the context's files at a path, or of all the build's inputs for "".
    """

    def scope_cache(mount: re.Match[str]) -> str:
        options = _parse_mount(mount[0])
        if options.get("type") != "cache":
            return mount[0]
        name = options.get("id") or options.get("target") or options.get("dst") or options.get("destination")
        others = (option for option in mount[0].split(",") if not option.startswith("id="))
        return ",".join((*others, f"id={_hash(f'{scope} {name}')}"))

    parts = []
    for keyword, command, heredocs in _split_instructions(dockerfile):
        if keyword != "RUN":
            parts.append(command + heredocs)
            if keyword == "FROM" and "scratch" in command.split():
                parts.append(f"ARG {CACHE_KEY_ARG}_{_hash(platform)}=1\n")
            continue
        inputs = [heredocs] if heredocs else []
        for options in map(_parse_mount, _MOUNT.findall(command)):
            if options.get("type", "bind") == "bind":
                source = options.get("source") or options.get("src") or "."
                inputs.append(hash_sources("" if "from" in options or re.search("[$'\"]", source) else source))
        if inputs:
            parts.append(f"ARG {CACHE_KEY_ARG}_{len(parts)}={_hash(' '.join(inputs))}\n")
        parts.append(_MOUNT.sub(scope_cache, command) + heredocs)
    return "".join(parts)


def prepare_for_node(dockerfile: str, args: Mapping[str, str], stack: str) -> str:
    """Return a Dockerfile with the arguments' values as defaults, and the stack's label. Raises `ActionFailed`."""

    def declare(name: str) -> str:
        if "\n" in args[name] or "\r" in args[name]:
            problem = f"the build argument {name} has several lines, which a build on a node does not support"
            raise ActionFailed("BuildFailed", f"{problem}: pass it as a build secret")
        escaped = re.sub(r'["$\\]', r"\\\g<0>", args[name])
        return f'ARG {name}="{escaped}"\n'

    parts = []
    for keyword, command, heredocs in _split_instructions(dockerfile):
        if keyword == "ARG":
            for word in _WORD.findall(_join_lines(command))[1:]:
                name = word.partition("=")[0]
                parts.append(declare(name) if name in args else f"ARG {word}\n")
        else:
            parts.append(command + heredocs)
        if keyword == "FROM":
            parts.append(f"LABEL {CACHE_LABEL}={stack}\nARG {NODE_ARG}\n")
            parts += map(declare, filter(_PROXY_ARG.fullmatch, args))  # these need no declaration
    return "".join(parts)


def _split_instructions(dockerfile: str) -> Iterator[tuple[str, str, str]]:
    """Yield each instruction's keyword, its lines, and the lines of its heredocs. A comment has no keyword."""
    lines = (f"{line}\n" for line in dockerfile.replace("\r\n", "\n").removesuffix("\n").split("\n"))
    for line in lines:
        if _is_blank(line):
            yield "", line, ""
            continue
        command, last, heredocs = line, line, ""
        while (last.rstrip().endswith("\\") or _is_blank(last)) and (last := next(lines, "")):
            command += last
        keyword = line.split()[0].upper()
        for tabs, _, end in _HEREDOC.findall(_join_lines(command)) if keyword in ("RUN", "COPY", "ADD") else ():
            while body := next(lines, ""):
                heredocs += body
                if (body.lstrip("\t") if tabs else body) == f"{end}\n":
                    break
        yield keyword, command, heredocs


def _is_blank(line: str) -> bool:
    return line.lstrip()[:1] in ("", "#")


def _join_lines(command: str) -> str:
    return "".join(re.sub(r"\\\s*$", "", line) for line in command.split("\n") if not _is_blank(line))


def _parse_mount(text: str) -> dict[str, str]:
    return {name: value for name, _, value in (option.partition("=") for option in text.split(","))}


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
