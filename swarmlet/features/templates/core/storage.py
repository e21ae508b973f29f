"""The conversion of a template's mounts, configs and secrets.

No relative path of a template reaches the project. A file that the template supplies becomes a config, and any other
relative path becomes a named volume. All names are made here, and have no `_`, so that `STACK_NAME` cannot be the name
of another stack's volume or network.
"""

import posixpath
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from swarmlet.errors import quote_for_message
from swarmlet.features.templates.core.catalogue import TemplateRefused
from swarmlet.features.templates.core.documents import Section, Unquoted, Value, expect_text
from swarmlet.features.templates.core.variables import escape, list_references, make_unique, substitute

PLATFORM_DIRECTORIES = ("/data/coolify/", "/etc/dokploy/")
FILES_FOLDER = "files"
MOUNTS_MAX = 500


class Mount(NamedTuple):
    """An item of a service's `volumes`, with literal texts."""

    source: str
    target: str
    is_read_only: bool
    is_path: bool


class Names:
    """Assigns a distinct, harmless name to each key of a template."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def assign(self, key: str, label: str) -> str:
        """Return the name for a key, which resembles the label of its first use."""
        if key not in self._names:
            name = re.sub(r"[^a-z0-9.]+", "-", label.lower())[-50:].strip(".-") or "data"
            self._names[key] = make_unique(name, self._names.values(), "-")
        return self._names[key]


def parse_mount(item: Value, place: str) -> Mount:
    """Read either syntax of a mount. Raises `TemplateRefused`."""
    if isinstance(item, dict):
        source = expect_text(item.get("source"), place)
        is_path = item.get("type") == "bind" or item.get("content") is not None
        # Coolify joins source and target to the short syntax, so some templates write `:ro` after the target.
        target = expect_text(item.get("target"), place)
        is_read_only = item.get("read_only") == "true" or target.endswith(":ro")
        return Mount(source, target.removesuffix(":ro"), is_read_only, is_path)
    source, colon, rest = expect_text(item, place).partition(":")
    if not colon:
        return Mount("", source, is_read_only=False, is_path=False)
    target, _, options = rest.partition(":")
    return Mount(source, target, "ro" in options.split(","), is_path="/" in source or source.startswith((".", "~")))


def shorten_home_directory(mount: Mount) -> Mount:
    """Return a writable mount below a home directory as one below `~`, since the agent cannot create it there."""
    if mount.is_read_only:
        return mount
    return mount._replace(source=re.sub(r"^/(root|home/[^/]+)/(?=[^/])", "~/", mount.source))


class Storage:
    """The volumes, configs and files of one conversion. Its methods raise `TemplateRefused`."""

    def __init__(self, files: Mapping[str, str], all_mounts: Iterable[Mount]) -> None:
        self.volumes: Section = {}
        self.configs: Section = {}
        self.files: dict[str, str] = {}
        """The literal files to write, by their path in the project."""
        self.contents: dict[str, str] = {}
        """The Compose text of each config."""
        self.unsupplied_files: set[str] = set()
        """The targets that are named like files, but get an empty directory."""
        self.empty_files: set[str] = set()
        """The targets of empty files that the template mounts for writing. A config is read-only."""
        self._supplied = {normalize_path(path): content for path, content in files.items()}
        self._volume_names = Names()
        self._config_names = Names()
        self._mounts_left = MOUNTS_MAX
        relative_paths = {normalize_path(mount.source) for mount in all_mounts if self._is_relative(mount)}
        self._directories = sorted(relative_paths - self._supplied.keys())

    def find_file(self, path: str) -> str:
        """Return the content of a file that the template supplies."""
        content = self._supplied.get(normalize_path(path))
        if content is None:
            raise TemplateRefused(f"it reads the file {quote_for_message(path)}, which it does not supply")
        return content

    def convert_mounts(self, mounts: list[Mount]) -> tuple[list[Value], list[Value]]:
        """Return the items of a service's `volumes` and `configs`."""
        volumes: dict[str, Value] = {}
        configs: dict[str, Value] = {}
        # An inner mount replaces whatever an outer directory has at its target.
        for mount in sorted(mounts, key=lambda mount: mount.target.rstrip("/").count("/")):
            # In the short syntax, a target such as `../../.ssh:/a` would become a source and a target.
            if not mount.target.startswith("/") or ":" in mount.target:
                raise TemplateRefused(f"it mounts at {quote_for_message(mount.target)}, which is no absolute path")
            target = posixpath.normpath(mount.target)
            configs.pop(target, None)
            if not self._is_relative(mount):
                volumes[target] = self._mount_volume_or_host_path(mount._replace(target=target))
                continue
            path = normalize_path(mount.source)
            for directory, inner_target in _list_below(self._directories, path, target):
                volumes[inner_target] = self._mount_directory(directory, inner_target, mount.is_read_only)
            for file, inner_target in _list_below(self._supplied, path, target):
                configs[inner_target] = self.mount_config(f"file:{file}", file, self._supplied[file], inner_target)
                if not self._supplied[file] and not mount.is_read_only:
                    self.empty_files.add(inner_target)
        return list(volumes.values()), list(configs.values())

    def mount_config(self, key: str, label: str, content: str, target: str) -> Section:
        """Declare a config, and return the item that mounts it."""
        self._count_mount()
        name = self._config_names.assign(key, label)
        self.set_content(name, content)
        item: Section = {"source": name, "target": escape(target)}
        if content.startswith("#!"):
            item["mode"] = Unquoted("0555")
        return item

    def set_content(self, name: str, content: str) -> None:
        """Set the Compose text of a config. One with stored values stays in the Compose file."""
        self.contents[name] = content
        if list_references(content):
            self.files.pop(f"{FILES_FOLDER}/{name}", None)
            self.configs[name] = {"content": content}
        else:
            self.files[f"{FILES_FOLDER}/{name}"] = substitute(content, {})
            self.configs[name] = {"file": f"./{FILES_FOLDER}/{name}"}

    def _is_relative(self, mount: Mount) -> bool:
        if mount.source.startswith("/"):
            return posixpath.normpath(mount.source) in self._supplied  # Coolify would write this file to the host
        return mount.is_path

    def _mount_volume_or_host_path(self, mount: Mount) -> Value:
        if not mount.source:
            return escape(mount.target)
        if mount.source.startswith("/"):
            # The cluster's policy decides about a host path. Padding must not hide it in the shortened refusal.
            source = posixpath.normpath(mount.source)
            if mount.is_read_only and source.startswith(PLATFORM_DIRECTORIES):
                raise TemplateRefused(f"it reads {quote_for_message(source)}, which only its own platform writes")
        else:
            source = self._declare_volume(f"volume:{mount.source}", mount.source)
        return _format_mount(source, mount.target, mount.is_read_only)

    def _mount_directory(self, path: str, target: str, is_read_only: bool) -> Value:
        name = self._declare_volume(f"path:{path}", path)
        if not _list_below(self._supplied, path, target):
            if posixpath.splitext(target)[1] not in ("", ".d"):
                self.unsupplied_files.add(target)
            return _format_mount(name, target, is_read_only)
        # The template's files replace those of the image. The engine must be able to create their mount points.
        return {"type": "volume", "source": name, "target": escape(target), "volume": {"nocopy": Unquoted("true")}}

    def _declare_volume(self, key: str, label: str) -> str:
        self._count_mount()
        name = self._volume_names.assign(key, label)
        self.volumes[name] = {}
        return name

    def _count_mount(self) -> None:
        self._mounts_left -= 1
        if self._mounts_left < 0:
            raise TemplateRefused(f"it has more than {MOUNTS_MAX} mounts")


def normalize_path(path: str) -> str:
    """Return a path relative to the template's files, unless it is absolute. Raises `TemplateRefused`."""
    # Dokploy keeps a template's files in `../files`, and Coolify takes `~` for the template's folder.
    normalized = posixpath.normpath(re.sub(r"^(\.\./files|~)(/|$)", "./", path))
    if normalized.partition("/")[0] == "..":
        raise TemplateRefused(f"the path {quote_for_message(path)} leads out of the template's folder")
    return normalized


def _list_below(paths: Iterable[str], directory: str, target: str) -> list[tuple[str, str]]:
    """Return the paths at or below a directory, each with its place in a container that mounts that at `target`."""
    prefix = "" if directory == "." else f"{directory}/"
    places = []
    for path in paths:
        if path == directory:
            places.append((path, target))
        elif path.startswith(prefix) and not path.startswith("/"):
            places.append((path, posixpath.join(target, path.removeprefix(prefix))))
    return places


def _format_mount(source: str, target: str, is_read_only: bool) -> str:
    return escape(f"{source}:{target}:ro" if is_read_only else f"{source}:{target}")
