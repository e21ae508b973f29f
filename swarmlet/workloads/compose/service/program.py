"""Parse what a service's containers run: image, command, user, working directory, environment and labels.

Image references are validated here, because otherwise every task would fail on its node. Source:
https://pkg.go.dev/github.com/distribution/reference. In `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`, the first component is a
host if it contains a dot, a port or a capital letter, or is `localhost`.

The environment consists of the `env_file`s in order, overridden by `environment`. An env file can interpolate the
client's variables, `environment` and earlier env files, in that order of precedence.
"""

import re
import shlex
from collections.abc import Mapping as MappingOf

from swarmlet.errors import shown
from swarmlet.model.service.container import PullPolicy
from swarmlet.workloads.compose.forms import always, as_list, as_pairs, resolved, text_of, text_or
from swarmlet.workloads.compose.keys import EMPTY, Fields, each_or_one, items, key, long_form, needed, warned
from swarmlet.workloads.compose.marks import Mapping, Node, Sequence
from swarmlet.workloads.compose.reading import StackReading, refused
from swarmlet.workloads.compose.scalars import any_string, boolean, matching, one_of, pairs, string, strings
from swarmlet.workloads.compose.tree.env_file import parse_env_file, parse_raw_env_file
from swarmlet.workloads.compose.tree.interpolation import layered

RESERVED_LABELS = "io.swarmlet."
LENGTH_MAX = 255
"""Maximum length of an image name, without tag and digest."""
_HOST = re.compile(r"([A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9a-fA-F:]+\])(:[0-9]{1,5})?")
_PART = re.compile(r"[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*")
_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_EXAMPLE = "write one like docker.io/library/nginx:1.27"
_REFRESHING = re.compile(r"refresh|daily|weekly|every_([0-9]+[wdhms])+")


def _image(node: Node) -> str:
    reference = string(node)
    if "://" in reference:
        raise refused(node, f"{shown(reference)} is no image, write {shown(reference.partition('://')[2])}")
    tagged, at, digest = reference.partition("@")
    if at and not _DIGEST.fullmatch(digest):
        raise refused(node, f"{shown(digest)} is no digest, write sha256: and its 64 digits")
    folder, slash, last = tagged.rpartition("/")
    last, colon, tag = last.partition(":")
    if colon and not tag:
        problem = "has an empty tag (a variable that is not set?), write a tag after the ':'"
        raise refused(node, f"{shown(reference)} {problem}")
    if colon and not _TAG.fullmatch(tag):
        raise refused(node, f"{shown(tag)} is no tag, {_EXAMPLE}")
    _check_name(node, folder + slash + last)
    return reference


def _check_name(node: Node, name: str) -> None:
    first, slash, rest = name.partition("/")
    has_host = slash and (first == "localhost" or first != first.lower() or "." in first or ":" in first)
    path = rest if has_host else name
    if has_host and not _HOST.fullmatch(first):
        raise refused(node, f"{shown(first)} is no registry, {_EXAMPLE}")
    if path != path.lower() and all(map(_PART.fullmatch, path.lower().split("/"))):
        raise refused(node, f"{shown(path)} has capitals, which no registry takes: write {path.lower()}")
    if len(name) > LENGTH_MAX or not all(map(_PART.fullmatch, path.split("/"))):
        raise refused(node, f"{shown(name)} is no image name, {_EXAMPLE}")


def _pull_policy(node: Node, reading: StackReading) -> PullPolicy:
    policy = string(node)
    if policy == "build":
        reading.warn(node, "images are not built here, taken as 'missing'")
    if policy in ("missing", "if_not_present", "build"):
        return PullPolicy.MISSING
    if policy in ("always", "never"):
        return PullPolicy(policy)
    if _REFRESHING.fullmatch(policy):
        reading.warn(node, f"{shown(policy)} is taken as 'always': at each new container")
        return PullPolicy.ALWAYS
    raise refused(node, f"cannot be {shown(policy)}, write always, missing or never")


class EnvFile(Fields):
    """The long syntax of an item in `env_file`."""

    extensible = False
    path = needed(string, "web.env", moved=resolved)
    required = key(boolean, True)
    format = key(one_of("raw"), "")


def _variables_of(files: tuple[EnvFile, ...], variables: MappingOf[str, str], reading: StackReading) -> dict[str, str]:
    values: dict[str, str] = {}
    for file in files:
        content, place, path = reading.given.files.get(file.path), file.node.place, file.node.path
        with reading.collecting():
            if content is None:
                if file.required:
                    remedy = "create it beside the Compose file or write 'required: false'"
                    raise refused(file.node, f"the file {file.path} is missing, {remedy}")
                continue
            # Charge the budget before parsing, because many services may name the same large file.
            reading.env_texts.pay(len(content), place, path)
            if file.format == "raw":
                file_values = parse_raw_env_file(content, file.path, variables)
            else:
                file_values = parse_env_file(content, file.path, variables, reading.findings.unset, values)
            length = sum(len(name) + len(value) for name, value in file_values.items())
            reading.env_texts.pay(max(0, length - len(content)), place, path)
            values |= file_values
    return values


def _environment(node: Node, reading: StackReading) -> dict[str, str | None]:
    return {
        pair.name: reading.given.variables.get(pair.name) if pair.value is None else pair.value for pair in pairs(node)
    }


def _label_file(node: Node, reading: StackReading) -> EnvFile:
    string(node)
    return EnvFile(long_form("path", node), reading)


def _labels_of_files(node: Node, reading: StackReading) -> dict[str, str]:
    labels = _variables_of(each_or_one(_label_file)(node, reading), reading.given.variables, reading)
    if any(name.startswith(RESERVED_LABELS) for name in labels):
        raise refused(node, f"labels of {RESERVED_LABELS}* are swarmlet's own, write other names there")
    return labels


def _labels(node: Node) -> dict[str, str]:
    for pair in pairs(node):
        if pair.name.startswith(RESERVED_LABELS):
            raise refused(pair.node, f"labels of {RESERVED_LABELS}* are swarmlet's own, write another name")
    return _annotations(node)


def _annotations(node: Node) -> dict[str, str]:
    return {pair.name: pair.value or "" for pair in pairs(node)}


_QUOTED = re.compile(r"'[^']*'|\"(?:[^\"\\]|\\.)*\"|\\.", re.DOTALL)


def _plain_dollars(quoted: re.Match[str]) -> str:
    """Unescape dollar signs and backticks inside double quotes, which a shell does but `shlex` does not."""
    if not quoted[0].startswith('"'):
        return quoted[0]
    # Match double backslashes as a pair, so that the second one does not escape the next character.
    return re.sub(r"\\\\|\\([$`])", lambda match: match[1] or match[0], quoted[0])


def _command(node: Node) -> tuple[str, ...] | None:
    if isinstance(node, Sequence):
        return strings(node)
    if isinstance(node, Mapping):
        raise refused(node, f"must be a string or a list, not {node.kind}, write [program, argument, …]")
    command_line = any_string(node)
    try:
        return tuple(shlex.split(_QUOTED.sub(_plain_dollars, command_line)))
    except ValueError as error:
        raise refused(
            node, f"{shown(command_line)} has an open quote or a last backslash, write it as a list"
        ) from error


class Program(Fields):
    """The service keys for the image, command, environment, labels and user."""

    image = key(_image, "")
    build = warned(
        "has no effect, images are not built here: each node takes or pulls the one named by `image`, or STACK-SERVICE",
        ".context .dockerfile .dockerfile_inline .entitlements .args .ssh .labels .cache_from .cache_to .no_cache "
        ".additional_contexts .network .provenance .sbom .pull .target .shm_size .extra_hosts .isolation .privileged "
        ".secrets .tags .ulimits .platforms .secrets[].source .secrets[].target .secrets[].uid .secrets[].gid "
        ".secrets[].mode .ulimits.*.hard .ulimits.*.soft",
    )
    pull_policy = key(_pull_policy, PullPolicy.MISSING)
    pull_refresh_after = warned("has no effect, write `pull_policy: always` to have the image checked each time")
    command = key(_command, None, nullable=True, means_empty=True, replaces=always)
    entrypoint = key(_command, None, nullable=True, means_empty=True, replaces=always)
    environment = key(_environment, EMPTY, form=as_pairs)
    env_file = items(EnvFile, "path", or_one=True, form=as_list, unique=text_or("path"), moved=resolved)
    labels = key(_labels, EMPTY, form=as_pairs)
    label_file = key(_labels_of_files, EMPTY, form=as_list, unique=text_of, moved=resolved)
    annotations = key(_annotations, EMPTY, form=as_pairs)
    user = key(string, "")
    working_dir = key(matching("/.*", "is no absolute path in the container, write one like /app"), "")
    init = key(boolean, False)
    tty = key(boolean, False)
    stdin_open = key(boolean, False)

    def all_variables(self) -> dict[str, str]:
        """Return the container's environment from `env_file` and `environment`.

        A name without a value in `environment` takes the client's variable, and is left unset if there is none.
        """
        inline = self.environment
        inline_values = {name: value for name, value in inline.items() if value is not None}
        from_files = _variables_of(self.env_file, layered(self.reading.given.variables, inline_values), self.reading)
        return {name: value for name, value in {**from_files, **inline}.items() if value is not None}
