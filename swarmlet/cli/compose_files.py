"""Reads Compose files and everything of this machine that they refer to: variables, and files of three kinds.

The parser itself tells what that is: it reads the stack here, and finds what it asks for, to read it again on a peer. A
file that is missing is its to judge, since it may be declared as not required.
"""

import base64
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.api.schema.stacks import ComposeFileText, DeployRequest
from swarmlet.errors import SwarmletError
from swarmlet.workloads.compose import (
    CONTENT_BYTES_MAX,
    ComposeSource,
    Given,
    RecordedLookups,
    Unbuilt,
    check_stack,
    parse_env_file,
)

if TYPE_CHECKING:
    from swarmlet.api.client import ApiClient

PROFILES_VARIABLE = "COMPOSE_PROFILES"
STANDARD_INPUT = Path("-")
DEFAULT_STACK = "stack"

FilesOption = Annotated[
    list[Path] | None,
    typer.Option("--file", "-f", metavar="FILE", help="A Compose file, or - for standard input; several are merged."),
]
ProfilesOption = Annotated[
    list[str] | None, typer.Option("--profile", metavar="NAME", help="A profile whose services are wanted too.")
]


class UnreadableFile(SwarmletError):
    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path}: {problem}: give the path of a readable file")


def chosen_files(compose: Path | None, files: list[Path] | None) -> list[Path]:
    """The one after the stack's name, or those given with `-f`. Raises `BadParameter` for both and for none."""
    if (compose is None) == (not files):
        raise typer.BadParameter("give one Compose file after the stack's name, or one or several with -f")
    return files or [] if compose is None else [compose]


def read_compose_files(
    paths: Sequence[Path],
    profiles: Sequence[str] = (),
    unbuilt: Unbuilt = Unbuilt.REFUSE,
    environment: Mapping[str, str] = os.environ,
    stack: str | None = None,
) -> Given:
    """The files, merged in this order, with all that they need. Raises `UnreadableFile`; `ComposeError` for `.env`.

    `profiles` are active besides those of `COMPOSE_PROFILES`. `stack`: its name, where its files are not to say it.
    """
    first, *others = paths
    folder = first.parent
    sources = (
        ComposeSource(first.name, _text(first)),
        *(ComposeSource(os.path.relpath(path, folder), _text(path)) for path in others),
    )
    dot_env = folder / ".env"
    with _named(dot_env):
        known = parse_env_file(_text(dot_env), str(dot_env), environment) if dot_env.exists() else {}
    known |= environment
    named = {name.strip() for name in known.get(PROFILES_VARIABLE, "").split(",")} - {""}

    def at(name: str) -> Path:
        return folder / os.path.expanduser(name)  # noqa: PTH111  (`Path.expanduser` fails where there is no home)

    def is_file(name: str) -> bool:
        with _named(at(name)):
            return at(name).is_file()

    given = Given(
        sources,
        variables=RecordedLookups(known.get),
        files=RecordedLookups(lambda name: _text(at(name)) if name == os.devnull or is_file(name) else None),
        contents=RecordedLookups(lambda name: _content(at(name)) if is_file(name) else None),
        profiles=frozenset({*profiles, *named}),
        folder=str(folder.absolute()),
        unbuilt=unbuilt,
    )
    check_stack(stack or stack_name(given), given)
    return given


def stack_name(given: Given) -> str:
    """As Compose would call it: its own `name`, or its folder's. The file's own is found without reading it twice."""
    named = re.search(r"^name:[ \t]*[\"']?([a-z0-9][a-z0-9_-]{0,61})", given.sources[0].text, re.MULTILINE)
    if named:
        return named.group(1).rstrip("-_")
    of_folder = re.sub(r"[^a-z0-9_-]", "", Path(given.folder).name.lower()).strip("-_")[:63].strip("-_")
    return of_folder or DEFAULT_STACK


def deploy_request(given: Given) -> DeployRequest:
    first, *others = given.sources
    overrides = [ComposeFileText(filename=each.filename, compose=each.text) for each in others]
    profiles = sorted(given.profiles)
    return DeployRequest.of(
        given, compose=first.text, filename=first.filename, overrides=overrides, profiles=profiles, sealed={}
    )


def sealed_request(client: "ApiClient", stack: str, given: Given) -> DeployRequest:
    """With the contents of its configs and secrets sealed."""
    sealable = check_stack(stack, given).sealable if given.contents or given.variables else {}
    if not sealable:
        return deploy_request(given)
    from swarmlet.api.client.sealing import sealed_contents

    rest, sealed = sealed_contents(client, stack, given, sealable)
    return deploy_request(rest).model_copy(update={"sealed": sealed})


@contextmanager
def _named(path: Path) -> Iterator[None]:
    """Says which file it is that can't be read."""
    try:
        yield
    except OSError as error:
        raise UnreadableFile(path, error.strerror or str(error)) from error
    except UnicodeDecodeError as error:
        raise UnreadableFile(path, f"is not UTF-8 text ({error.reason} at byte {error.start})") from error


def _text(path: Path) -> str:
    with _named(path):
        return sys.stdin.read() if path == STANDARD_INPUT else path.read_text(encoding="utf-8")


def _content(path: Path) -> str:
    """One byte more than is allowed is enough to have it refused with its place."""
    with _named(path), path.open("rb") as file:
        return base64.b64encode(file.read(CONTENT_BYTES_MAX + 1)).decode()
