"""Parse a service's mounts: `volumes` in short and long syntax, `tmpfs`, `configs` and `secrets`.

Relative paths are only normalized here; `relative_paths` turns them into configs and volumes. An undeclared volume is
rejected, because a typo would silently create an empty volume.
"""

import re
from posixpath import basename, join, normpath, relpath
from typing import Any, NamedTuple

from msgspec import Struct

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    ComposeMapping,
    ConvertibleMapping,
    ignored_key,
    key,
    list_key,
    list_or_single_reader,
    nested_key,
    required_key,
    restriction_reader,
    unsupported_key,
)
from swarmlet.compose.normalization import (
    assignment_name,
    resolve_relative_path,
    scalar_text,
    scalar_text_at_key,
    wrap_in_list,
)
from swarmlet.compose.parse_context import (
    VOLUME_NAME_PATTERN,
    DeclaredVolume,
    ParseContext,
    compose_error_at,
    suggest_closest,
)
from swarmlet.compose.scalars import (
    boolean,
    byte_size,
    check_pattern,
    file_mode,
    integer,
    name_value_pairs,
    one_of,
    string,
)
from swarmlet.compose.yaml_nodes import Node, Scalar
from swarmlet.errors import quote_for_message
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import Mount, MountKind
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER
from swarmlet.model.volumes import VolumeOptions
from swarmlet.model.warnings import WarningKind

HOME_VARIABLE = "HOME"
PROPAGATIONS = ("rprivate", "private", "rshared", "shared", "rslave", "slave")
"""The mount propagation types of mount_namespaces(7)."""
_IGNORED_OPTION_REASONS = {
    **dict.fromkeys(("z", "Z"), "the path keeps its label"),
    **dict.fromkeys(("cached", "delegated", "consistent"), "it is for other systems than Linux"),
}
_TMPFS_FLAGS = frozenset({"exec", "noexec", "suid", "nosuid", "dev", "nodev"})
_TMPFS_WITHOUT_EFFECT = (
    *("defaults", "nr_inodes", "nr_blocks", "mpol", "huge", "sync", "async", "dirsync", "remount", "mand"),
    *("nomand", "atime", "noatime", "diratime", "nodiratime", "relatime", "norelatime", "strictatime"),
    "nostrictatime",
)
"""Options of mount(8) and tmpfs(5) that Docker accepts but Podman does not."""
SERVICE_FILES_BYTES_MAX = 256 * 1024
"""Maximum total size of a service's configs and secrets. A 1 MiB store object holds them in base64."""
DEFAULT_TARGET_DIRS = {"configs": "/", "secrets": "/run/secrets"}
_ID_MAX = 2**31 - 1
_ENGINE_SOCKETS = ("docker.sock", "podman.sock")
_ENGINE_SOCKET_WARNING = (
    "exposes the node's container engine, and with it the whole node: use it only for trusted services (a node "
    "without Docker mounts Podman's socket, which has the same API)"
)


class ParsedMount(Struct, frozen=True):
    """A parsed mount and the YAML node that declares it."""

    mount: Mount
    node: Node
    is_relative: bool = False
    """Whether the source is a path relative to the Compose file, such as `./data` or `../data`."""
    options: VolumeOptions | None = None
    """The settings of a named volume, if it declares any."""
    is_declared_writable: bool = False
    """Whether `rw` or `read_only: false` is written, rather than implied."""


def _build_mount(
    node: Node, kind: MountKind, source: DeclaredVolume, is_declared_writable: bool = False, **mount_fields: Any
) -> ParsedMount:
    """Build a parsed mount from its source. `mount_fields` are passed on to `Mount`."""
    options = dict(source.driver_options)
    mount = Mount(kind=kind, source=source.name, driver_options=options, is_external=source.is_external, **mount_fields)
    return ParsedMount(mount, node, source.is_relative, source.options, is_declared_writable)


def _read_short_mount(node: Node, context: ParseContext) -> ParsedMount:
    """Parse `TARGET` (an anonymous volume), `SOURCE:TARGET` or `SOURCE:TARGET:OPTIONS`."""
    parts = string(node).split(":")
    if len(parts) == 1:
        return _build_mount(node, MountKind.VOLUME, DeclaredVolume(""), target=_check_target(node, parts[0]))
    if len(parts) > 3:
        raise compose_error_at(node, "too many colons, write SOURCE:TARGET or SOURCE:TARGET:ro")
    source = parts[0]
    options = _parse_short_options(node, parts[2] if len(parts) == 3 else "", context)
    if not source:
        raise compose_error_at(node, "has no source (a variable that is not set?), write NAME:TARGET or /PATH:TARGET")

    if source.startswith((".", "~")) or "/" in source:
        kind = MountKind.BIND
        volume = _resolve_bind_source(node, source, context)
    else:
        kind = MountKind.VOLUME
        volume = _look_up_volume(node, source, context)
    if options.propagation and kind is not MountKind.BIND:
        raise compose_error_at(node, f"the option {options.propagation} has no meaning for a {kind}, remove it")

    is_declared_writable = options.read_only is False
    return _build_mount(
        node,
        kind,
        volume,
        is_declared_writable,
        target=_check_target(node, parts[1]),
        read_only=bool(options.read_only),
        propagation=options.propagation,
        no_copy=options.no_copy,
    )


class _ShortOptions(NamedTuple):
    read_only: bool | None
    """None if neither `ro` nor `rw` is written."""
    propagation: str
    no_copy: bool


def _parse_short_options(node: Node, options_text: str, context: ParseContext) -> _ShortOptions:
    """Parse the comma-separated options in `SOURCE:TARGET:OPTIONS`."""
    read_only = None
    propagation = ""
    no_copy = False
    for option in options_text.split(",") if options_text else ():
        if option in ("ro", "rw"):
            read_only = option == "ro"
        elif option in PROPAGATIONS:
            propagation = option
        elif option == "nocopy":
            no_copy = True
        elif option in _IGNORED_OPTION_REASONS:
            context.warn(
                WarningKind.MOUNT_OPTION, node, f"the option {option} has no effect, {_IGNORED_OPTION_REASONS[option]}"
            )
        else:
            raise compose_error_at(
                node, f"the option {quote_for_message(option)} is not supported by swarmlet (yet), write ro or rw"
            )
    return _ShortOptions(read_only, propagation, no_copy)


def _resolve_bind_source(node: Node, source: str, context: ParseContext) -> DeclaredVolume:
    """Resolve the source of a bind mount to an absolute host path, or to a normalized relative path such as `./a`."""
    if source.startswith(("/", "~")):
        return DeclaredVolume(resolve_host_path(node, source, context))
    if SLOT_PLACEHOLDER.search(source):
        raise compose_error_at(node, "a relative path cannot name a replica, write 'volume_mode: per-replica' instead")
    folder = context.inputs.folder
    # If the project's directory is known, `../project/data` and `./data` become the same path.
    path = relpath(join(folder, source), folder) if folder.startswith("/") else normpath(source)
    starts_with_dot_segment = path.partition("/")[0] in (".", "..")
    return DeclaredVolume(path if starts_with_dot_segment else f"./{path}", is_relative=True)


def resolve_host_path(node: Node, source: str, context: ParseContext) -> str:
    """Resolve a host path that may start at the client's home or project directory, warning if it does."""
    if source.startswith("/"):
        return source
    is_in_home = source == "~" or source.startswith("~/")
    base = context.inputs.variables.get(HOME_VARIABLE, "") if is_in_home else context.inputs.folder
    is_in_other_users_home = source.startswith("~") and not is_in_home
    if not base or is_in_other_users_home:
        message = (
            f"{quote_for_message(source)} is relative to this machine, write an absolute path that exists on every node"
        )
        raise compose_error_at(node, message)
    message = f"is relative and resolved against {base} on the node that runs the task, copy the files there"
    context.warn(WarningKind.HOST_RELATIVE_PATH, node, message)
    path_below_base = source.removeprefix("~").lstrip("/") if is_in_home else source
    return normpath(join(base, path_below_base))


def _check_target(node: Node, target: str) -> str:
    return normpath(
        check_pattern(node, target, "/.*", "is not a valid container path, write an absolute one like /data")
    )


def _look_up_volume(node: Node, name: str, context: ParseContext) -> DeclaredVolume:
    """Return the top-level declaration of a named volume. Raises `ComposeError` if there is none."""
    check_pattern(
        node,
        name,
        VOLUME_NAME_PATTERN,
        "is neither a volume name nor an absolute path, write NAME:TARGET or /PATH:TARGET",
    )
    declared = context.volumes
    if declared is None:  # the `volumes` section is invalid, which has been reported already
        return DeclaredVolume(name)
    if name not in declared:
        remedy = suggest_closest(name, declared, f"'{name}:' below 'volumes:' at the top level")
        raise compose_error_at(node, f"the volume {quote_for_message(name)} is not declared, {remedy}")
    return declared[name]


def rebase_mount_source(folder: str, text: str) -> str:
    """Rebase a mount source that starts with a dot. The result keeps a leading dot to differ from a volume name."""
    if not text.startswith("."):
        return text
    source, colon, rest = text.partition(":")
    path = resolve_relative_path(folder, source)
    if not path.startswith((".", "/")):
        path = f"./{path}"
    return f"{path}{colon}{rest}"


class BindOptions(ComposeMapping):
    """The `bind` options of a mount in the long syntax."""

    propagation = key(one_of(*PROPAGATIONS), "", empty=EmptyRule.ABSENT)
    """`rprivate`, `private`, `rshared`, `shared`, `rslave` or `slave`."""
    create_source = key(boolean, True, name="create_host_path")
    """`false` does not create a missing source."""
    recursive = ignored_key(
        "has no effect, bind mounts are always recursive",
        reader=restriction_reader(
            "disabled|readonly", "mount a path that has no other mounts below it, and remove this"
        ),
    )
    selinux = ignored_key("has no effect, the path keeps its label")


class VolumeMountOptions(ComposeMapping):
    """The `volume` options of a mount in the long syntax."""

    labels = ignored_key("have no effect, volumes are created without labels", reader=name_value_pairs)
    nocopy = key(boolean, False)
    """Do not fill an empty volume with the image's files."""
    subpath = unsupported_key("remove it and mount the whole volume")


class TmpfsOptions(ComposeMapping):
    """The `tmpfs` options of a mount in the long syntax."""

    size_bytes = key(byte_size, 0, name="size")
    """The size limit, such as 64m."""
    mode = key(file_mode, 0)
    """Permissions of the mount's root, in octal, such as 01777."""


class LongMountFields(ConvertibleMapping[ParsedMount]):
    """The long syntax of an item in a service's `volumes`."""

    kind = required_key(one_of(*MountKind), "volume", name="type")
    """`bind`, `volume` or `tmpfs`. Required."""
    source = key(string, "", rebase_path=rebase_mount_source, empty=EmptyRule.OPTIONAL)
    """A declared volume, a relative path or a host path."""
    target = required_key(lambda node: _check_target(node, string(node)), "/path/in/the/container")
    """An absolute path in the container. Required."""
    read_only = key(boolean, False)
    """Mount read-only."""
    consistency = ignored_key("has no effect on Linux")
    bind = nested_key(BindOptions, nullable=True, empty=EmptyRule.COLLECTION)
    """Options for a `bind` mount."""
    volume = nested_key(VolumeMountOptions, nullable=True, empty=EmptyRule.COLLECTION)
    """Options for a `volume` mount."""
    tmpfs = nested_key(TmpfsOptions, nullable=True, empty=EmptyRule.COLLECTION)
    """Options for a `tmpfs` mount."""
    image = unsupported_key("remove it, build the files into the service's own image", ".subpath")

    def to_value(self) -> ParsedMount:
        """Build the mount, rejecting options that do not apply to its type."""
        kind = self.kind
        node = self.node_for_key("source")
        source = DeclaredVolume("")  # a tmpfs and an anonymous volume have no source
        if kind is MountKind.BIND:
            if node is None:
                raise self.missing_key_error("has no 'source', write 'source: /path/on/the/node'")
            source = _resolve_bind_source(node, string(node), self.parse_context)
        elif kind is MountKind.VOLUME and node is not None and self.source:
            with self.parse_context.collect_errors():
                source = _look_up_volume(node, self.source, self.parse_context)

        # Each type has its options below a key of the same name. `report_error` reports only the keys that are present.
        inapplicable_keys: list[str] = [other_kind for other_kind in MountKind if other_kind != kind]
        if kind is MountKind.TMPFS:
            inapplicable_keys.insert(0, "source")
        for key_name in inapplicable_keys:
            self.report_error(key_name, f"has no meaning for a {kind}, remove it or write another type")

        options = {
            "propagation": self.bind.propagation,
            "create_source": self.bind.create_source,
            "size_bytes": self.tmpfs.size_bytes,
            "mode": self.tmpfs.mode,
            "no_copy": self.volume.nocopy,
        }
        is_declared_writable = self.has_key("read_only") and not self.read_only
        return _build_mount(
            self.node, kind, source, is_declared_writable, target=self.target, read_only=self.read_only, **options
        )


def _read_tmpfs(node: Node, context: ParseContext) -> ParsedMount:
    """Parse one item of `tmpfs`, such as `/run:size=64m,noexec`."""
    target, _, options_text = string(node).partition(":")
    fields: dict[str, Any] = {}
    options: list[str] = []
    for option in options_text.split(",") if options_text else ():
        name, _, text = option.partition("=")
        value = Scalar(node.place, node.path, text, plain=False)
        if name == "size":
            fields["size_bytes"] = byte_size(value)
        elif name == "mode":
            fields["mode"] = file_mode(value)
        elif option in ("ro", "rw"):
            fields["read_only"] = option == "ro"
        elif option in _TMPFS_FLAGS or re.fullmatch(r"[ug]id=[0-9]{1,9}", option):
            options.append(option)
        elif name in _TMPFS_WITHOUT_EFFECT:
            context.warn(WarningKind.TMPFS_OPTION, node, f"the option {name} has no effect, engines mount without it")
        else:
            remedy = "write some of size=…, mode=…, uid=…, gid=…, ro, noexec, nosuid, nodev"
            raise compose_error_at(node, f"{quote_for_message(option)} is not a valid tmpfs option, {remedy}")
    if any(option.startswith(("uid=", "gid=")) for option in options):
        context.warn(
            WarningKind.TMPFS_OWNER,
            node,
            "Podman cannot set the owner: root owns it, and the service gets the owner's permissions",
        )
    return _build_mount(
        node, MountKind.TMPFS, DeclaredVolume(""), target=_check_target(node, target), options=tuple(options), **fields
    )


def _mount_identity(node: Node) -> str:
    """Return a mount's target, which identifies it when lists are merged."""
    parts = scalar_text(node).split(":")
    short_syntax_target = parts[0] if len(parts) == 1 else parts[1]  # empty for the long syntax
    return short_syntax_target.rstrip("/") or scalar_text_at_key(node, "target").rstrip("/")


class FileMountFields(ComposeMapping):
    """The keys of an item in a service's `configs` or `secrets`."""

    source = required_key(string, "its-name")
    """The name of the config or secret. Required."""
    target = key(string, "", empty=EmptyRule.OPTIONAL)
    """The path in the container. Default: `/SOURCE` for a config, `/run/secrets/SOURCE` for a secret."""
    uid = key(integer(0, _ID_MAX), 0, empty=EmptyRule.OPTIONAL)
    """The owner in the container, as a numeric string. Default: 0."""
    gid = key(integer(0, _ID_MAX), 0, empty=EmptyRule.OPTIONAL)
    """The group in the container, as a numeric string. Default: 0."""
    mode = key(file_mode, 0o444)
    """Permissions, in octal. Default: 0444, 0555 for an executable, or [the file's own](#configs-and-secrets)."""

    def to_file_mount(self, kind: str) -> FileMount | None:
        """Build the file mount, or return None if the content is unavailable.

        `kind` is `configs` or `secrets`. Raises `ComposeError` if the source is undeclared.
        """
        declared = self.parse_context.contents.get(kind, {})
        if self.source not in declared:
            remedy = suggest_closest(self.source, declared, f"'{self.source}:' below '{kind}:' at the top level")
            raise compose_error_at(self.node, f"{quote_for_message(self.source)} is not declared, {remedy}")
        content = declared[self.source]
        target = normpath(join(DEFAULT_TARGET_DIRS[kind], self.target or self.source))
        if content is None:
            return None
        file = self.build_model(
            FileMount,
            target=target,
            source=content.source,
            content_base64=content.content_base64,
            secret=kind == "secrets",
        )
        if content.ownership is not None and not any(map(self.has_key, ("uid", "gid", "mode"))):
            ownership = content.ownership
            return file.model_copy(update={"uid": ownership.uid, "gid": ownership.gid, "mode": ownership.mode})
        if content.is_executable and not self.has_key("mode"):
            return file.model_copy(update={"mode": 0o555})
        return file


def _file_mount_target(node: Node) -> str:
    """Return the target of an unparsed config or secret mount, which defaults to the name of its source."""
    return scalar_text(node) or scalar_text_at_key(node, "target") or scalar_text_at_key(node, "source")


class MountFields(ComposeMapping):
    """The service keys that mount volumes, tmpfs, configs and secrets."""

    configs = list_key(
        FileMountFields,
        short="source",
        item_identity=lambda node: join(DEFAULT_TARGET_DIRS["configs"], _file_mount_target(node)),
        empty=EmptyRule.COLLECTION,
    )
    """Read-only files from `configs`, by name or as a mapping."""
    secrets = list_key(
        FileMountFields,
        short="source",
        item_identity=lambda node: join(DEFAULT_TARGET_DIRS["secrets"], _file_mount_target(node)),
        empty=EmptyRule.COLLECTION,
    )
    """The same for `secrets`."""
    volumes = list_key(
        LongMountFields.read,
        short=_read_short_mount,
        item_identity=_mount_identity,
        rebase_path=rebase_mount_source,
        empty=EmptyRule.COLLECTION,
    )
    r"""`[SOURCE:]TARGET[:ro\|rw]` or a mapping. SOURCE is a declared volume, a [relative path](#relative-paths) or a
    [host path](#host-paths). Without it, each replica gets an anonymous volume.
    """
    tmpfs = key(
        list_or_single_reader(_read_tmpfs),
        (),
        normalize=wrap_in_list,
        item_identity=assignment_name,
        empty=EmptyRule.OPTIONAL,
    )
    """In-memory mounts, such as `/run:size=64m,mode=1777,noexec`. Podman cannot set the owner, so `uid` or `gid` with a
    `mode` that keeps out other users needs the service's `user`.
    """
    volumes_from = unsupported_key("mount the same declared volume in both services")
    storage_opt = ignored_key("has no effect, the node's storage decides")

    def mounts_by_target(self) -> dict[str, ParsedMount]:
        """Return the volume and tmpfs mounts by target. As in Compose, the last mount for a target wins."""
        mounts: dict[str, ParsedMount] = {}
        for item in (*self.volumes, *self.tmpfs):
            if item.mount.kind is MountKind.BIND and basename(item.mount.source) in _ENGINE_SOCKETS:
                self.parse_context.warn(WarningKind.ENGINE_SOCKET, item.node, _ENGINE_SOCKET_WARNING)
            earlier = mounts.get(item.mount.target)
            if earlier is not None and item.mount.kind is MountKind.TMPFS and earlier.mount.kind is not MountKind.TMPFS:
                problem = f"would hide the mount in line {earlier.node.place.line}, so that its data is kept in memory"
                self.parse_context.report_error(item.node, f"{problem}: remove one of the two")
            elif earlier is not None and earlier.mount != item.mount:
                message = f"overrides the mount in line {earlier.node.place.line}, remove one of the two"
                self.parse_context.warn(WarningKind.REPEATED_MOUNT, item.node, message)
            mounts[item.mount.target] = item
        return mounts

    def file_mounts(self, line_by_target: dict[str, int]) -> tuple[FileMount, ...]:
        """Return the config and secret mounts, recording an error for each duplicate target.

        `line_by_target` maps the targets of the other mounts to their line numbers.
        """
        file_mounts: list[FileMount] = []
        total_bytes = 0
        references = [
            *(("configs", reference) for reference in self.configs),
            *(("secrets", reference) for reference in self.secrets),
        ]
        for kind, reference in references:
            file = None
            with self.parse_context.collect_errors():
                file = reference.to_file_mount(kind)
            if file is None:
                continue
            file_mounts.append(file)
            if file.target in line_by_target:
                line = line_by_target[file.target]
                message = (
                    f"line {line} mounts something at {quote_for_message(file.target)} too, write another 'target'"
                )
                self.parse_context.report_error(reference.node, message)
            line_by_target.setdefault(file.target, reference.node.place.line)
            total_bytes += len(file.content)
            if total_bytes > SERVICE_FILES_BYTES_MAX:
                message = (
                    f"more than {SERVICE_FILES_BYTES_MAX:,} bytes of configs and secrets in one service, write a volume"
                )
                self.parse_context.report_error(reference.node, message)
                break
        return tuple(file_mounts)
