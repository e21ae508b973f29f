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

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    expand_short_syntax,
    key,
    list_key,
    list_or_single_reader,
    required_key,
)
from swarmlet.compose.normalization import (
    always_replace,
    assignments_to_mapping,
    resolve_relative_path,
    short_or_long_syntax_getter,
    wrap_in_list,
)
from swarmlet.compose.parse_context import (
    AbsentVariable,
    CachingLookup,
    InputKind,
    MissingInput,
    ParseContext,
    compose_error_at,
)
from swarmlet.compose.scalars import (
    boolean,
    name_value_pairs,
    one_of,
    parse_possibly_empty_string,
    pattern_reader,
    string,
    string_list,
    variable_pairs,
)
from swarmlet.compose.service.build import BuildFields, expand_build, read_build, rebase_context
from swarmlet.compose.stored_env_file import is_project_env_file
from swarmlet.compose.tree.env_file import parse_env_file, parse_raw_env_file
from swarmlet.compose.tree.interpolation import chain_variables
from swarmlet.compose.yaml_nodes import Mapping, Node, Sequence
from swarmlet.errors import quote_for_message
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.warnings import WarningKind

RESERVED_LABEL_PREFIX = "io.swarmlet."
IMAGE_NAME_LENGTH_MAX = 255
"""Maximum length of an image name, without tag and digest."""
_HOST = re.compile(r"([A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9a-fA-F:]+\])(:[0-9]{1,5})?")
_PATH_COMPONENT = re.compile(r"[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*")
_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_EXAMPLE = "write one like docker.io/library/nginx:1.27"
_PULL_INTERVAL = re.compile(r"(?:[0-9]{1,9}[wdhms]){1,5}")
_SECONDS_BY_PULL_UNIT = {"w": 7 * 24 * 3600, "d": 24 * 3600, "h": 3600, "m": 60, "s": 1}
_NAMED_PULL_INTERVALS = {"daily": "every_1d", "weekly": "every_1w"}


def _read_image(node: Node) -> str:
    """Validate an image reference of the form `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`, and return it unchanged."""
    reference = string(node)
    if "://" in reference:
        raise compose_error_at(
            node,
            (
                f"{quote_for_message(reference)} is not a valid image reference, write "
                f"{quote_for_message(reference.partition('://')[2])}"
            ),
        )
    name_and_tag, at, digest = reference.partition("@")
    if at and not _DIGEST.fullmatch(digest):
        raise compose_error_at(
            node, f"{quote_for_message(digest)} is not a valid digest, write sha256: and its 64 digits"
        )
    # Look for the tag only after the last slash, because a registry's port also follows a colon.
    name_prefix, slash, last_component = name_and_tag.rpartition("/")
    last_component, colon, tag = last_component.partition(":")
    if colon and not tag:
        problem = "has an empty tag (a variable that is not set?), write a tag after the ':'"
        raise compose_error_at(node, f"{quote_for_message(reference)} {problem}")
    if colon and not _TAG.fullmatch(tag):
        raise compose_error_at(node, f"{quote_for_message(tag)} is not a valid tag, {_EXAMPLE}")
    _check_image_name(node, name_prefix + slash + last_component)
    return reference


def _check_image_name(node: Node, name: str) -> None:
    first_component, slash, rest = name.partition("/")
    # As in Docker, the first component is a registry if it is `localhost` or has a capital, a dot or a port.
    has_host = slash and (
        first_component == "localhost"
        or first_component != first_component.lower()
        or "." in first_component
        or ":" in first_component
    )
    path = rest if has_host else name
    if has_host and not _HOST.fullmatch(first_component):
        raise compose_error_at(node, f"{quote_for_message(first_component)} is not a valid registry, {_EXAMPLE}")
    is_valid_in_lower_case = all(map(_PATH_COMPONENT.fullmatch, path.lower().split("/")))
    if path != path.lower() and is_valid_in_lower_case:
        raise compose_error_at(
            node, f"{quote_for_message(path)} has uppercase letters, which registries reject: write {path.lower()}"
        )
    if len(name) > IMAGE_NAME_LENGTH_MAX or not all(map(_PATH_COMPONENT.fullmatch, path.split("/"))):
        raise compose_error_at(node, f"{quote_for_message(name)} is not a valid image name, {_EXAMPLE}")


def _read_pull_policy(node: Node) -> str:
    """Validate a `pull_policy`, and spell a named interval as `every_DURATION`."""
    policy = string(node)
    policy = _NAMED_PULL_INTERVALS.get(policy, policy)
    is_periodic = policy.startswith("every_") and _PULL_INTERVAL.fullmatch(policy.removeprefix("every_"))
    if is_periodic or policy in ("missing", "if_not_present", "build", "always", "never", "refresh"):
        return policy
    raise compose_error_at(node, f"cannot be {quote_for_message(policy)}, write always, missing or never")


def _read_pull_interval(node: Node) -> float:
    text = string(node)
    if not _PULL_INTERVAL.fullmatch(text):
        raise compose_error_at(node, f"{quote_for_message(text)} is not a valid interval, write one like 12h or 1w")
    return _parse_pull_interval_s(text)


def _parse_pull_interval_s(text: str) -> float:
    """Parse an interval such as `1w2d`. Unlike Compose's other durations, it may have days and weeks."""
    parts = re.findall("([0-9]+)([wdhms])", text)
    return float(sum(int(number) * _SECONDS_BY_PULL_UNIT[unit] for number, unit in parts))


class EnvFileFields(ComposeMapping):
    """The long syntax of an item in `env_file`."""

    extensible = False
    path = required_key(string, "web.env", rebase_path=resolve_relative_path)
    """The file, relative to the Compose file."""
    required = key(boolean, True)
    """`false` allows the file to be missing."""
    format = key(one_of("raw"), "", empty=EmptyRule.OPTIONAL)
    """`raw` takes everything after `NAME=` literally, including quotes and dollar signs."""


def _load_env_files(
    files: tuple[EnvFileFields, ...], variables: MappingOf[str, str], context: ParseContext
) -> dict[str, str]:
    """Parse env files in order and return their merged variables. `variables` are available for interpolation."""
    values: dict[str, str] = {}
    for file in files:
        content = context.inputs.files.get(file.path)
        place = file.node.place
        key_path = file.node.path
        with context.collect_errors():
            if content is None:
                if file.required and not context.is_inactive:
                    remedy = "create it beside the Compose file or write 'required: false'"
                    if is_project_env_file(file.path):
                        remedy = f"store its variables with the stack, {remedy}"
                    missing = MissingInput(InputKind.ENV_FILE, file.path)
                    raise compose_error_at(file.node, f"the file {file.path} is missing, {remedy}", missing)
                continue
            # Charge the budget before parsing, because many services may name the same large file.
            context.env_text_budget.consume(len(content), place, key_path)
            if file.format == "raw":
                file_values = parse_raw_env_file(content, file.path, variables)
            else:
                file_values = parse_env_file(content, file.path, variables, values, context.diagnostics)
            if any("\0" in name + value for name, value in file_values.items()):
                raise compose_error_at(file.node, f"the file {file.path} has a NUL character in a variable, remove it")

            # Interpolation can make the values longer than the file.
            length = sum(len(name) + len(value) for name, value in file_values.items())
            context.env_text_budget.consume(max(0, length - len(content)), place, key_path)
            values |= file_values
    return values


def _read_environment(node: Node, context: ParseContext) -> dict[str, str | None]:
    """Parse `environment`. A name without a value takes the client's variable, or None if that is unset."""
    environment: dict[str, str | None] = {}
    for pair in variable_pairs(node):
        if pair.value is None:
            environment[pair.name] = context.inputs.variables.get(pair.name)
            if not environment[pair.name]:
                context.diagnostics.note_absent_variable(AbsentVariable(pair.name, pair.node.place))
        else:
            environment[pair.name] = pair.value
    return environment


def _read_label_file_item(node: Node, context: ParseContext) -> EnvFileFields:
    string(node)  # rejects the long syntax, which only `env_file` has
    return EnvFileFields(expand_short_syntax("path", node), context)


def _read_label_files(node: Node, context: ParseContext) -> dict[str, str]:
    """Parse `label_file` into labels, warning if the files interpolate the client's variables."""
    labels: dict[str, str] = {}
    used_client_variables = CachingLookup(context.inputs.variables.get)
    for file in list_or_single_reader(_read_label_file_item)(node, context):
        labels |= _load_env_files((file,), chain_variables(labels, used_client_variables), context)
    if used_client_variables:  # holds only the variables that were looked up and found
        context.warn(
            WarningKind.LABEL_FILE_VARIABLES,
            node,
            "uses variables that Docker Compose would treat as unset here: write these in 'labels'",
        )
    if any(name.startswith(RESERVED_LABEL_PREFIX) for name in labels):
        raise compose_error_at(
            node, f"labels of {RESERVED_LABEL_PREFIX}* are reserved for swarmlet, write other names there"
        )
    return labels


def _read_labels(node: Node) -> dict[str, str]:
    for pair in name_value_pairs(node):
        if pair.name.startswith(RESERVED_LABEL_PREFIX):
            raise compose_error_at(
                pair.node, f"labels of {RESERVED_LABEL_PREFIX}* are reserved for swarmlet, write another name"
            )
    return _read_annotations(node)


def _read_annotations(node: Node) -> dict[str, str]:
    return {pair.name: pair.value or "" for pair in name_value_pairs(node)}


_QUOTED = re.compile(r"'[^']*'|\"(?:[^\"\\]|\\.)*\"|\\.", re.DOTALL)
"""Matches a single-quoted string, a double-quoted string, or a backslash with the character that it escapes."""


def _unescape_double_quoted(quoted: re.Match[str]) -> str:
    """Unescape dollar signs and backticks inside double quotes, which a shell does but `shlex` does not."""
    if not quoted[0].startswith('"'):
        return quoted[0]
    # Match double backslashes as a pair, so that the second one does not escape the next character.
    return re.sub(r"\\\\|\\([$`])", lambda match: match[1] or match[0], quoted[0])


def _splits_differently_in_compose(command_line: str) -> bool:
    """Return whether Compose's splitter (go-shellwords) departs from a shell's quoting rules for this command."""
    # The two differ on `\n` and `\t`, on backslashes in double quotes that a shell keeps, and on unquoted operators.
    for quoted in _QUOTED.findall(command_line):
        if quoted.startswith('"') or quoted in (r"\n", r"\t"):
            escaped_characters = re.findall(r"\\(.)", quoted, re.DOTALL)
            if any(character not in '"\\$`' for character in escaped_characters):
                return True
    unquoted_text = _QUOTED.sub("", command_line)
    return re.search(r"[;&|<>`(]", unquoted_text) is not None


def _read_command(node: Node, context: ParseContext) -> tuple[str, ...] | None:
    """Parse `command` or `entrypoint` into arguments. A string is split by a shell's quoting rules."""
    if isinstance(node, Sequence):
        return string_list(node)
    if isinstance(node, Mapping):
        raise compose_error_at(node, f"must be a string or a list, not {node.kind}, write [program, argument, …]")
    command_line = parse_possibly_empty_string(node)
    if _splits_differently_in_compose(command_line):
        problem = "no shell runs this, and Docker Compose would split it differently (at ; & | < > ` $( or a backslash)"
        context.warn(WarningKind.COMMAND_SPLITTING, node, f"{problem}: write a list, such as [sh, -c, SCRIPT]")
    try:
        return tuple(shlex.split(_QUOTED.sub(_unescape_double_quoted, command_line)))
    except ValueError as error:
        raise compose_error_at(
            node, f"{quote_for_message(command_line)} has an unclosed quote or a trailing backslash, write it as a list"
        ) from error


class ImageAndCommandFields(ComposeMapping):
    """The service keys for the image, command, environment, labels and user."""

    image = key(_read_image, "", empty=EmptyRule.ABSENT)
    """The image to run, pulled by nodes that lack it. Required without `build`."""
    build = key(
        read_build,
        None,
        nested_fields=BuildFields,
        normalize=expand_build,
        rebase_path=rebase_context,
        empty=EmptyRule.OPTIONAL,
    )
    """[Build the image](../guides/building.md) at each deploy, as `swarmlet.internal/STACK/SERVICE`: the context
    directory, or a mapping. Other services with this service's `image` run it too.
    """
    pull_policy = key(_read_pull_policy, "missing", empty=EmptyRule.ABSENT)
    """[When a deploy pulls again](../guides/images.md#update-an-image): `missing` or `if_not_present` (the default),
    `always`, `never`, `daily`, `weekly`, `every_12h` or the like, or `refresh`. With `build`, all but `build` and
    `never` [prefer the published image](../guides/building.md#build-or-pull).
    """
    pull_refresh_after = key(_read_pull_interval, None, empty=EmptyRule.ABSENT)
    """The interval of `pull_policy: refresh`, such as `12h` or `1w`."""
    command = key(_read_command, None, nullable=True, empty=EmptyRule.KEPT, replace_if=always_replace)
    """Overrides the image's command. A string is split as by a shell."""
    entrypoint = key(_read_command, None, nullable=True, empty=EmptyRule.KEPT, replace_if=always_replace)
    """Overrides the image's entrypoint. An empty list or string clears it."""
    environment = key(_read_environment, EMPTY, normalize=assignments_to_mapping, empty=EmptyRule.ABSENT)
    """Variables. A name alone takes the deploying shell's value, if set. Swarm templates such as `{{.Task.Slot}}` are
    expanded.
    """
    env_file = list_key(
        EnvFileFields,
        short="path",
        allow_single=True,
        normalize=wrap_in_list,
        item_identity=short_or_long_syntax_getter("path"),
        rebase_path=resolve_relative_path,
        empty=EmptyRule.OPTIONAL,
    )
    """[Files of variables](#env-files), read on the machine that deploys."""
    labels = key(_read_labels, EMPTY, normalize=assignments_to_mapping, empty=EmptyRule.ABSENT)
    """Container labels."""
    label_file = key(
        _read_label_files, EMPTY, normalize=wrap_in_list, rebase_path=resolve_relative_path, empty=EmptyRule.COLLECTION
    )
    """Files of labels, in `env_file` format. `labels` overrides them."""
    annotations = key(_read_annotations, EMPTY, normalize=assignments_to_mapping, empty=EmptyRule.ABSENT)
    """Container annotations for the OCI runtime."""
    user = key(string, "", empty=EmptyRule.OPTIONAL)
    """`name`, `uid` or `uid:gid`, as a string."""
    working_dir = key(
        pattern_reader("/.*", "is not an absolute path in the container, write one like /app"),
        "",
        empty=EmptyRule.ABSENT,
    )
    """An absolute path in the container."""
    init = key(boolean, False)
    """`true` runs an init process (the node's catatonit) that reaps orphans."""
    tty = key(boolean, False)
    """`true` allocates a terminal."""
    stdin_open = key(boolean, False)
    """`true` keeps standard input open."""

    def to_pull_policy(self) -> PullPolicy:
        """Return the policy for nodes. The periodic policies concern only deploys."""
        return PullPolicy(self.pull_policy) if self.pull_policy in ("always", "never") else PullPolicy.MISSING

    def prefers_pull(self) -> bool:
        """Return whether the file asks for `image` to be pulled, even if the service could be built."""
        return self.has_key("pull_policy") and self.pull_policy not in ("build", "never")

    def to_pull_refresh_s(self) -> float | None:
        """Return the interval of a periodic pull policy, and warn if `refresh` and its interval are not paired."""
        if self.pull_policy == "refresh":
            if not self.has_key("pull_refresh_after"):
                self.warn(
                    WarningKind.PULL_POLICY_WITHOUT_INTERVAL,
                    "pull_policy",
                    "has no effect without an interval, write 'pull_refresh_after: 12h'",
                )
            return self.pull_refresh_after
        self.warn(
            WarningKind.PULL_INTERVAL_WITHOUT_POLICY,
            "pull_refresh_after",
            "has no effect without 'pull_policy: refresh'",
        )
        if self.pull_policy.startswith("every_"):
            return _parse_pull_interval_s(self.pull_policy.removeprefix("every_"))
        return None

    def resolve_environment(self) -> dict[str, str]:
        """Return the container's environment from `env_file` and `environment`.

        A name without a value in `environment` takes the client's variable, and is left unset if there is none.
        """
        inline = self.environment
        inline_values = {name: value for name, value in inline.items() if value is not None}
        # A service whose profiles are not active is not deployed, and its files may be missing.
        files = () if self.parse_context.is_inactive else self.env_file
        from_files = _load_env_files(
            files, chain_variables(self.parse_context.inputs.variables, inline_values), self.parse_context
        )
        return {name: value for name, value in {**from_files, **inline}.items() if value is not None}
