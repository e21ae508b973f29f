"""What runs in a service's containers: its image, its command, user and folder, its variables and labels.

A reference that engines don't take would otherwise only show on the nodes, one task after the other. Source:
https://pkg.go.dev/github.com/distribution/reference. `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`; the first part is a host
where it has a dot, a port or a capital, or is `localhost`.

A service's environment is made of its `env_file`s in order, then `environment` over them. A file may use what the
deployer, `environment` and the files before it set, in this order.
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
"""Of the name, without tag and digest."""
_HOST = re.compile(r"([A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9a-fA-F:]+\])(:[0-9]{1,5})?")
_PART = re.compile(r"[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*")
_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_EXAMPLE = "write one like docker.io/library/nginx:1.27"
_REFRESHING = re.compile(r"refresh|daily|weekly|every_([0-9]+[wdhms])+")


def _image(node: Node) -> str:
    written = string(node)
    if "://" in written:
        raise refused(node, f"{shown(written)} is no image, write {shown(written.partition('://')[2])}")
    tagged, at, digest = written.partition("@")
    if at and not _DIGEST.fullmatch(digest):
        raise refused(node, f"{shown(digest)} is no digest, write sha256: and its 64 digits")
    folder, slash, last = tagged.rpartition("/")
    last, colon, tag = last.partition(":")
    if colon and not tag:
        problem = "has an empty tag (a variable that is not set?), write a tag after the ':'"
        raise refused(node, f"{shown(written)} {problem}")
    if colon and not _TAG.fullmatch(tag):
        raise refused(node, f"{shown(tag)} is no tag, {_EXAMPLE}")
    _check_name(node, folder + slash + last)
    return written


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
    written = string(node)
    if written == "build":
        reading.warn(node, "images are not built here, taken as 'missing'")
    if written in ("missing", "if_not_present", "build"):
        return PullPolicy.MISSING
    if written in ("always", "never"):
        return PullPolicy(written)
    if _REFRESHING.fullmatch(written):
        reading.warn(node, f"{shown(written)} is taken as 'always': at each new container")
        return PullPolicy.ALWAYS
    raise refused(node, f"cannot be {shown(written)}, write always, missing or never")


class EnvFile(Fields):
    extensible = False
    path = needed(string, "web.env", moved=resolved)
    required = key(boolean, True)
    format = key(one_of("raw"), "")


def _variables_of(files: tuple[EnvFile, ...], known: MappingOf[str, str], reading: StackReading) -> dict[str, str]:
    values: dict[str, str] = {}
    for file in files:
        content, place, path = reading.given.files.get(file.path), file.node.place, file.node.path
        with reading.collecting():
            if content is None:
                if file.required:
                    remedy = "create it beside the Compose file or write 'required: false'"
                    raise refused(file.node, f"the file {file.path} is missing, {remedy}")
                continue
            # Before it is read: many services may name one large file.
            reading.env_texts.pay(len(content), place, path)
            if file.format == "raw":
                found = parse_raw_env_file(content, file.path, known)
            else:
                found = parse_env_file(content, file.path, known, reading.findings.unset, values)
            length = sum(len(name) + len(value) for name, value in found.items())
            reading.env_texts.pay(max(0, length - len(content)), place, path)
            values |= found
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
    """Within double quotes a shell also takes the backslash from these, and `shlex` does not."""
    if not quoted[0].startswith('"'):
        return quoted[0]
    # Both of a pair at once, so that the second of two backslashes takes nothing away.
    return re.sub(r"\\\\|\\([$`])", lambda found: found[1] or found[0], quoted[0])


def _command(node: Node) -> tuple[str, ...] | None:
    if isinstance(node, Sequence):
        return strings(node)
    if isinstance(node, Mapping):
        raise refused(node, f"must be a string or a list, not {node.kind}, write [program, argument, …]")
    written = any_string(node)
    try:
        return tuple(shlex.split(_QUOTED.sub(_plain_dollars, written)))
    except ValueError as error:
        raise refused(node, f"{shown(written)} has an open quote or a last backslash, write it as a list") from error


class Program(Fields):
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
        """A name alone in `environment` takes the deployer's variable; where there is none, nothing sets it."""
        own = self.environment
        said = {name: value for name, value in own.items() if value is not None}
        of_files = _variables_of(self.env_file, layered(self.reading.given.variables, said), self.reading)
        return {name: value for name, value in {**of_files, **own}.items() if value is not None}
