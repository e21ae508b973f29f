"""Turn mounts of relative paths into volumes (directories that services write) or read-only configs (all others).

- A directory that a service writes is *data*. It becomes one named volume for all services, into which each
  deploy merges the changes in the directory.
- Everything else is *configuration*. It is sent with each deploy and mounted read-only.
- A data directory inside another mounted directory is a volume of its own. Every service that mounts the outer
  directory also gets the inner volume, so all of them see the same files, as they would on one host.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from posixpath import join, relpath

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.compose.parse_context import (
    InputKind,
    MissingInput,
    ParseContext,
    RelativeMount,
    RelativePath,
    compose_error_at,
)
from swarmlet.compose.service.mounts import ParsedMount
from swarmlet.model.bundles import BUNDLE_NAME_MARK, STACK_BUNDLES_BYTES_MAX, Bundle, BundleRequest, PathKind
from swarmlet.model.quantities import format_size
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import FILE_NAME_PATTERN, Mount, MountKind
from swarmlet.model.volume_claims import path_label
from swarmlet.model.warnings import WarningKind

RELATIVE_PATHS_MAX = 200
INIT_SCRIPTS_PATTERN = re.compile(r"/docker-entrypoint[^/]*\.d(/|$)")
"""Container directories whose scripts an entry point reads, and by convention never writes."""
CONFIG_TARGET_PATTERN = re.compile(
    r"(/usr/local)?/etc/(?!(dnsmasq\.d|gitlab|letsencrypt|openvpn|pihole|wireguard)(/|$))|"
    + INIT_SCRIPTS_PATTERN.pattern
)
"""Container directories that usually hold configuration. The exceptions are known to hold state."""
_UNUSABLE_REASONS = {
    PathKind.SPECIAL: "is a socket, pipe or device, which cannot be sent: write its absolute path on the node",
    PathKind.OUTSIDE: "is a link that leaves the project: write the path that it points to",
}


class ResolvedMounts(Struct, frozen=True):
    """A service's mounts by target, and the configuration that replaces some of its relative mounts."""

    mounts: dict[str, ParsedMount]
    files: list[FileMount]


class RelativePaths:
    """The relative paths of one stack, classified by how all its services mount them."""

    def __init__(self, mounts: Iterable[ParsedMount], context: ParseContext) -> None:
        """Classify the paths. `mounts` includes inactive services, so that a profile cannot change the result."""
        self._context = context
        self._bytes_left = STACK_BUNDLES_BYTES_MAX
        uses: dict[str, list[ParsedMount]] = defaultdict(list)
        for mount in mounts:
            if not mount.is_relative:
                continue
            if len(uses) == RELATIVE_PATHS_MAX and mount.mount.source not in uses:
                raise compose_error_at(mount.node, f"more than {RELATIVE_PATHS_MAX} relative paths, write fewer")
            uses[mount.mount.source].append(mount)
        self._mounts_by_path = uses
        self._file_types = {path: context.inputs.paths.get(path) for path in uses}
        """The file type that the client found at each path, or None if the client did not report it."""

        # Directories below /etc are data too: entry points render templates there, and programs save settings.
        self._data_directories = self._find_data_directories(unwritten_targets=INIT_SCRIPTS_PATTERN)
        without_configuration = self._find_data_directories(unwritten_targets=CONFIG_TARGET_PATTERN)
        if without_configuration != self._data_directories and self._is_deployed_with(without_configuration):
            self._data_directories = without_configuration

    def resolve(self, service: str, mounts: Mapping[str, ParsedMount]) -> ResolvedMounts:
        """Replace a service's relative mounts, recording an error for each that cannot be sent."""
        resolved = ResolvedMounts({}, [])
        for target, parsed in mounts.items():
            if not parsed.is_relative:
                resolved.mounts[target] = parsed
                continue
            with self._context.collect_errors():
                path = parsed.mount.source
                self._check_usable(parsed)
                if path in self._data_directories:
                    self._warn_if_configuration(parsed)
                    resolved.mounts[target] = self._mount_volume(service, parsed, path, target)
                elif (file := self._mount_config(service, parsed)) is not None:
                    resolved.files.append(file)
                # Also mount the volumes of data directories inside this path, unless another mount covers them.
                for inner in self._list_data_directories_below(path):
                    inner_target = join(target, relpath(inner, path))
                    if not _is_shadowed(inner_target, target, mounts):
                        resolved.mounts[inner_target] = self._mount_volume(service, parsed, inner, inner_target)
        return resolved

    def _find_data_directories(self, unwritten_targets: re.Pattern[str]) -> list[str]:
        """Return the paths that a service writes to, and those inside them in which others expect the written files."""
        uses = self._mounts_by_path
        written_paths = [path for path in uses if self._is_written(path, uses[path], unwritten_targets)]
        data_paths = set(written_paths)
        for path in uses:
            is_inside_data = any(_is_below(path, outer) for outer in written_paths)
            if is_inside_data and self._may_be_data(path, uses[path]):
                data_paths.add(path)
        return sorted(data_paths)

    def _is_deployed_with(self, data_directories: list[str]) -> bool:
        """Return whether a directory that these lack is mounted read-only as format version 1 has sent it.

        Only the agent can tell. A client describes each bundle that is looked up, so all of them are, in either case.
        """
        inputs = self._context.inputs
        is_deployed = False
        for path in self._mounts_by_path:
            inner_paths = tuple(inner for inner in data_directories if _is_below(inner, path))
            bundle = inputs.bundles.get(BundleRequest(path, path in data_directories, inner_paths).key, Bundle())
            if path in self._data_directories and path not in data_directories:
                # The description in a source that version 1 has stored has only one fingerprint.
                is_deployed |= (bundle.first_fingerprint or bundle.fingerprint) in inputs.mounted_fingerprints
        return is_deployed

    def _is_written(self, path: str, uses: list[ParsedMount], unwritten_targets: re.Pattern[str]) -> bool:
        """Return whether a path is a directory that some service is expected to write to."""
        writers = [use for use in uses if not use.mount.read_only]
        kind = self._file_types[path]
        if kind is PathKind.DIRECTORY:
            return any(use.is_declared_writable or not unwritten_targets.match(use.mount.target) for use in writers)
        if kind is PathKind.EMPTY_DIRECTORY:
            return bool(writers)
        # A missing path counts only if the mount would create it as a directory.
        return kind in (None, PathKind.MISSING) and any(use.mount.may_create_source_directory for use in writers)

    def _may_be_data(self, path: str, uses: list[ParsedMount]) -> bool:
        """Return whether a path inside a data directory is a directory in which readers expect the writer's files."""
        kind = self._file_types[path]
        targets = [use.mount.target for use in uses]
        if kind is PathKind.DIRECTORY:
            is_configuration_everywhere = all(map(CONFIG_TARGET_PATTERN.match, targets))
            return not is_configuration_everywhere
        is_named_like_file = any(map(FILE_NAME_PATTERN.search, (path, *targets)))
        return kind is PathKind.EMPTY_DIRECTORY or (kind in (None, PathKind.MISSING) and not is_named_like_file)

    def _list_data_directories_below(self, path: str) -> tuple[str, ...]:
        return tuple(inner for inner in self._data_directories if _is_below(inner, path))

    def _check_usable(self, parsed: ParsedMount) -> None:
        """Raise `ComposeError` if the client did not or cannot send the content of a mount's source."""
        path = parsed.mount.source
        kind = self._file_types[path]
        if kind is None and self._context.deploying:
            message = f"{path} is relative and was not sent: use 'swarmlet deploy', or write a named volume"
            raise compose_error_at(parsed.node, message)
        if kind is not None and kind in _UNUSABLE_REASONS:
            raise compose_error_at(parsed.node, f"{path} {_UNUSABLE_REASONS[kind]}")

    def _warn_if_configuration(self, parsed: ParsedMount) -> None:
        """Warn if a directory that looks like configuration ties its service to a node, only because it lacks `:ro`."""
        is_unmarked = not (parsed.mount.read_only or parsed.is_declared_writable)
        has_files = self._file_types[parsed.mount.source] is PathKind.DIRECTORY
        if is_unmarked and has_files and CONFIG_TARGET_PATTERN.match(parsed.mount.target):
            problem = "is writable, so it becomes a volume, which keeps its services on one node"
            self._context.warn(
                WarningKind.WRITABLE_CONFIGURATION,
                parsed.node,
                f"{problem}: write ':ro' if they only read it, or else ':rw'",
            )

    def _mount_volume(self, service: str, parsed: ParsedMount, path: str, target: str) -> ParsedMount:
        """Return a mount of the named volume that replaces a data directory. The directory's files seed the volume."""
        context = self._context
        seed_name = self._config_name(path)
        # `path` may be a directory inside the mounted one, so it is checked as if it were mounted itself.
        self._check_usable(replace(parsed, mount=parsed.mount.model_copy(update={"source": path})))
        relative_path = self._register_path(
            BundleRequest(path, is_seed=True, excluded=self._list_data_directories_below(path)), service, parsed
        )
        # Warn only when validating. A deploy checks this itself, since it knows whether the volume already exists.
        if relative_path.bundle.problem and not context.deploying:
            remedy = f"first run '{relative_path.format_import_command(context.stack)}', unless that volume exists"
            context.warn(
                WarningKind.UNSENDABLE_PATH,
                parsed.node,
                f"{path} {relative_path.bundle.problem}, so a deploy cannot send it: {remedy}",
            )
        volume = relative_path.volume
        context.relative_mounts.append(RelativeMount(service, path, target, volume))
        mount = Mount(
            kind=MountKind.VOLUME, source=volume, target=target, read_only=parsed.mount.read_only, seed=seed_name
        )
        return ParsedMount(mount, parsed.node)

    def _mount_config(self, service: str, parsed: ParsedMount) -> FileMount | None:
        """Return a read-only file mount for a path, or None if the path is missing and this is only a validation."""
        context = self._context
        path = parsed.mount.source
        target = parsed.mount.target
        kind = self._file_types[path]
        # `kind` is None if the client did not report the path. A path that it reports as missing is accepted if it only
        # has to hold the mount points of data directories, or if Docker would create it and it is meant as a directory.
        is_missing = kind is PathKind.MISSING and not self._list_data_directories_below(path)
        is_named_like_file = any(map(FILE_NAME_PATTERN.search, (path, target)))
        if is_missing and parsed.mount.create_source and not is_named_like_file:
            context.warn(
                WarningKind.EMPTY_DIRECTORY,
                parsed.node,
                f"{path} is missing, so an empty directory is mounted: create it",
            )
        elif kind is None or is_missing:
            message = f"{path} is missing, create it before you deploy"
            if context.deploying:
                raise compose_error_at(parsed.node, message, MissingInput(InputKind.MOUNTED_PATH, path))
            context.warn(WarningKind.MISSING_PATH, parsed.node, message)
            return None
        bundle = self._register_path(
            BundleRequest(path, is_seed=False, excluded=self._list_data_directories_below(path)), service, parsed
        ).bundle
        if bundle.problem:
            remedy = "build it into the image, or put it into a volume with 'swarmlet volume import' and mount that"
            raise compose_error_at(parsed.node, f"{path} {bundle.problem}, so a deploy cannot send it: {remedy}")
        if not parsed.mount.read_only:
            remedy = "mount its directory" if kind is PathKind.FILE else "write ':rw' to make it a volume"
            context.warn(
                WarningKind.READ_ONLY_FILE,
                parsed.node,
                f"is sent as read-only configuration: write ':ro', or if it is written, {remedy}",
            )
        elif any(_is_below(path, outer) for outer in self._data_directories):
            context.warn(
                WarningKind.FILE_IN_VOLUME,
                parsed.node,
                "is sent as configuration, so it does not follow changes in the volume around it",
            )
        context.relative_mounts.append(RelativeMount(service, path, target))
        name = self._config_name(path)
        is_directory = kind is not PathKind.FILE
        return FileMount(target=target, content_base64="", source=name, path=path, is_directory=is_directory)

    def _register_path(self, request: BundleRequest, service: str, parsed: ParsedMount) -> RelativePath:
        """Return the record of a relative path with its bundle, the content that the client uploads for it.

        The first call for a path creates the record and counts its size against the stack's limit.
        """
        context = self._context
        path = request.path
        name = self._config_name(path)
        if name in context.relative_paths:
            return context.relative_paths[name]
        # A deploy needs the client's description of the content, whereas a validation can do without it.
        default_bundle = None if context.deploying else Bundle()
        bundle = context.inputs.bundles.get(request.key, default_bundle)
        # Configuration must come with the fingerprint of its content, or with the reason why it cannot be sent. A seed
        # (the initial content of a volume) needs neither, since it may have nothing to send.
        is_described = bundle is not None and (request.is_seed or bundle.fingerprint or bundle.problem)
        if bundle is None or (context.deploying and not is_described):
            raise compose_error_at(parsed.node, f"the content of {path} was not sent: use 'swarmlet deploy'")
        committed = context.inputs.bundles.get(request.only_committed.key, Bundle()) if request.is_seed else Bundle()
        excess = Bundle(problem=f"exceeds the {format_size(STACK_BUNDLES_BYTES_MAX)} for all relative paths together")
        if bundle.disk_bytes > self._bytes_left:
            bundle = excess
        if committed.disk_bytes > self._bytes_left:
            committed = excess
        self._bytes_left -= max(bundle.disk_bytes, committed.disk_bytes)  # only one of them is sent

        writers = [use for use in self._mounts_by_path[path] if not use.mount.read_only]
        # If the mounts say neither `:ro` nor `:rw`, the choice between volume and configuration was a guess.
        is_guessed = bool(writers) and not any(use.is_declared_writable for use in writers)
        kind = self._file_types[path] or PathKind.MISSING
        volume = f"{context.stack}_{_name_from_path(path)}"
        relative_path = RelativePath(request, kind, bundle, volume, is_guessed, service, parsed.mount.target, committed)
        return context.relative_paths.setdefault(name, relative_path)

    def _config_name(self, path: str) -> str:
        """Return the name of the config under which the cluster stores a path's uploaded content."""
        return f"{self._context.stack}{BUNDLE_NAME_MARK}{_name_from_path(path)}"


def _name_from_path(path: str) -> str:
    return path_label(path).lstrip(".-")


def _is_shadowed(inner_target: str, outer_target: str, targets: Iterable[str]) -> bool:
    """Return whether a service has a mount at `inner_target`, or between it and `outer_target`."""
    for target in targets:
        if target == inner_target:
            return True
        if _is_below(inner_target, target) and _is_below(target, outer_target):
            return True
    return False


def _is_below(path: str, outer: str) -> bool:
    """Return whether a path is strictly inside another. Both are normalized, and both relative or both absolute."""
    prefix = outer.rstrip("/") + "/"
    leads_upwards = path.removeprefix(prefix).partition("/")[0] == ".."  # `../../a` is not inside `..`
    return path != outer and path.startswith(prefix) and not leads_upwards
