"""The top level of a Compose file (`File`) and its volume, network, config and secret declarations.

Volumes are local to a node and are named `STACK_KEY` unless they set `name` or are external. The client reads the
contents of configs and secrets and sends them with the deploy, because tasks run on other hosts. The cluster stores
them encrypted as `STACK:NAME`. External ones already exist under their own names.

`KEYS` indexes all keys by path pattern (`services.*.ports[].target`), where `*` is a user-chosen name and `[]` a list
item. Merging uses these patterns, and tests compare them with the Compose schema and the Compose reference in the docs.
"""

import base64
import binascii
import re
from collections.abc import Callable, Iterator
from collections.abc import Mapping as MappingOf
from dataclasses import replace
from typing import Any

from swarmlet.errors import shown
from swarmlet.model.secrets import EXTERNAL_NAME, OWNER_MARK, VALUE_BYTES_MAX, SecretKind, secret_id
from swarmlet.model.spec import own_network
from swarmlet.workloads.compose.forms import resolved
from swarmlet.workloads.compose.ipam import Ipam
from swarmlet.workloads.compose.keys import (
    EMPTY,
    Fields,
    Key,
    Options,
    each_named,
    elsewhere,
    key,
    needed,
    part,
    unsupported,
    warned,
)
from swarmlet.workloads.compose.marks import Mapping, MappingEntry, Node, is_null
from swarmlet.workloads.compose.reading import (
    DEFAULT_NETWORK,
    VOLUME_NAME,
    DeclaredFile,
    DeclaredVolume,
    StackReading,
    refused,
)
from swarmlet.workloads.compose.scalars import any_string, boolean, mapping, matching, one_of, pairs, string, texts
from swarmlet.workloads.compose.service.mounts import moved, path_on_nodes
from swarmlet.workloads.compose.service.service import ServiceFields

FILE_BYTES_MAX = VALUE_BYTES_MAX
_DRIVER_OPTIONS = ("type", "device", "o")
_BINDS = frozenset({"bind", "rbind"})
"""Mount options (`o`) that make `device` a path. As in Compose, a relative path starts at the Compose file."""


class ExternalName(Fields):
    """The legacy long form of `external`, which is `external: {name: NAME}`."""

    name = key(string, "")


def _external(node: Node, reading: StackReading) -> str | None:
    """Parse `external`: None if not external, otherwise the name from the legacy form or ""."""
    if isinstance(node, Mapping):
        return ExternalName(node, reading).name
    return "" if boolean(node, reading) else None


class MayBeExternal(Fields):
    """Base class for top-level declarations that can be marked `external`."""

    def check(self) -> None:
        """Reject creation options on an external resource, which already exists."""
        is_external = self.value_of(self.keys["external"]) is not None
        for entry in mapping(self.node).entries if is_external else ():
            is_empty = is_null(entry.value) or (isinstance(entry.value, Mapping) and not entry.value.entries)
            if entry.key not in ("external", "name") and not entry.key.startswith("x-") and not is_empty:
                message = "says how to make what is external and made already, remove this or 'external'"
                self.reading.refuse(entry, message)


def _driver_options(node: Node, reading: StackReading) -> dict[str, str]:
    """Parse the options of the local volume driver, which are passed to mount(8)."""
    options: dict[str, str] = {}
    device = node
    for pair in pairs(node):
        if pair.name not in _DRIVER_OPTIONS:
            raise refused(pair.node, f"{shown(pair.name)} is no option of the local driver, write type, device or o")
        if pair.value:
            options[pair.name] = pair.value
            device = pair.node if pair.name == "device" else device
    if options and "device" not in options:
        raise refused(node, "has no 'device', write what is mounted there, like ':/export/data' of an NFS server")
    if not _BINDS.isdisjoint(options.get("o", "").split(",")):
        options["device"] = path_on_nodes(device, options["device"], reading)
    return dict(sorted(options.items()))


class VolumeFields(MayBeExternal):
    """The keys of a top-level volume declaration."""

    name = key(matching(VOLUME_NAME, "is no name for a volume, write letters, digits and _ . -"), "")
    external = key(_external, None, below=ExternalName)
    driver = key(one_of("local"), "local")
    driver_opts = key(_driver_options, EMPTY, moved=moved, suffix=".*")
    labels = warned("have no effect: a volume is made on its node when a task first needs it, without labels")


def read_volumes(node: Node, reading: StackReading) -> MappingOf[str, DeclaredVolume]:
    """Parse the top-level `volumes` section into declared volumes by key."""

    def volume(entry: MappingEntry) -> DeclaredVolume:
        own = f"{reading.stack}_{entry.key}"
        if not re.fullmatch(VOLUME_NAME, entry.key):
            message = "no name for a volume, write letters, digits and _ . - (a letter or digit first)"
            raise refused(entry, message)
        if is_null(entry.value):
            return DeclaredVolume(own)
        fields = VolumeFields(entry.value, reading)
        if fields.external is None:
            return DeclaredVolume(fields.name or own, fields.driver_opts)
        return DeclaredVolume(fields.name or fields.external or entry.key)

    volumes = each_named(node, volume, reading)
    # Include invalid declarations, so that the services using them do not get follow-up errors.
    return {
        entry.key: volumes.get(entry.key, DeclaredVolume(f"{reading.stack}_{entry.key}"))
        for entry in mapping(node).entries
    }


class NetworkFields(MayBeExternal):
    """The keys of a top-level network declaration."""

    name = key(string, "")
    driver = warned("has no effect, networks reach over all nodes")
    driver_opts = warned("have no effect, networks reach over all nodes")
    ipam = part(Ipam, nullable=True)
    external = key(_external, None, below=ExternalName)
    internal = key(boolean, False)
    enable_ipv4 = warned("has no effect, each node's own network decides", reader=boolean)
    enable_ipv6 = warned("has no effect, each node's own network decides", reader=boolean)
    attachable = warned("has no effect, only stacks run tasks", reader=boolean)
    labels = warned("have no effect, no network is made")


def read_networks(node: Node, reading: StackReading) -> MappingOf[str, str]:
    """Parse the top-level `networks` section into full network names by key.

    An external network need not be created: all stacks that use its name share it.
    """

    def full_name(entry: MappingEntry) -> str:
        own = f"{reading.stack}_{entry.key}"
        if is_null(entry.value):
            return own
        fields = NetworkFields(entry.value, reading)
        name = fields.name or (own if fields.external is None else fields.external or entry.key)
        reading.subnets[name] = fields.ipam.subnets
        if fields.internal:
            reading.internal_networks.add(name)
        return name

    full_names = each_named(node, full_name, reading)
    # Include invalid declarations, so that the services using them do not get follow-up errors.
    networks = {entry.key: full_names.get(entry.key, entry.key) for entry in mapping(node).entries}
    return {DEFAULT_NETWORK: own_network(reading.stack), **networks}


def _base64(text: str) -> str:
    return base64.b64encode(text.encode(errors="surrogateescape")).decode()


def _file(node: Node, reading: StackReading) -> str | None:
    path = string(node)
    content = reading.given.contents.get(path) if reading.stand_in is None else reading.stand_in
    if content is None:
        _refuse_missing(node, f"the file {path} is missing, create it before you deploy", reading)
        return None
    try:
        base64.b64decode(content, validate=True)
    except binascii.Error as error:
        raise refused(node, f"the content sent for {path} is not base64, send it with `swarmlet deploy`") from error
    return content


def _variable(node: Node, reading: StackReading) -> str | None:
    name = string(node)
    if reading.stand_in is not None:
        return reading.stand_in
    value = reading.given.variables.get(name)
    if value is None:
        _refuse_missing(node, f"the variable {shown(name)} is not set, set it before you deploy", reading)
        return None
    return _base64(value)


def _refuse_missing(node: Node, message: str, reading: StackReading) -> None:
    if reading.deploying:
        raise refused(node, message)
    reading.warn(node, message)


class StoredFields(MayBeExternal):
    """The keys that top-level config and secret declarations share."""

    kind = SecretKind.SECRET
    choices = "'file: PATH' or 'environment: NAME'"
    name = key(string, "")
    file = key(_file, None, moved=resolved)
    environment = key(_variable, None)
    external = key(_external, None, below=ExternalName)
    labels = warned("have no effect, it is known by its stack and its name")
    template_driver = unsupported("remove it and write the content as it is to be")

    def declared(self, key_name: str, stack_scoped_name: str) -> DeclaredFile | None:
        """Build the declared config or secret, or return None if its content is invalid or unavailable.

        Args:
            key_name: Its key in the Compose file.
            stack_scoped_name: Its name in the cluster unless it is external.

        Raises:
            ComposeError: If the external name or the content is invalid.
        """
        if self.external is not None:
            name = self.name or self.external or key_name
            if not re.fullmatch(EXTERNAL_NAME, name):
                raise refused(self.node, f"{shown(name)} is no name of a {self.kind}, write letters, digits and _ . -")
            return DeclaredFile(name)
        if (node := self.node_of("name")) is not None:
            self.reading.warn(node, f"has no effect without 'external', the {self.kind} belongs to its stack")
        content = self.content()
        if content is not None and (self.has("file") or self.has("environment")):
            self.reading.sealable[secret_id(self.kind, stack_scoped_name)] = content
        return None if content is None else DeclaredFile(stack_scoped_name, content)

    def content(self) -> str | None:
        """Return the content in base64, or None if it is invalid or not available yet.

        Raises:
            ComposeError: If there is not exactly one content source, or the content is too large.
        """
        sources = [name for name in ("file", "environment", "content") if name in self.keys and self.has(name)]
        if len(sources) != 1:
            problem = "must have one content" if not sources else f"has more than one content ({', '.join(sources)})"
            raise self.lack(f"{problem}, write {self.choices}")
        content: str | None = self.value_of(self.keys[sources[0]])
        size = len(base64.b64decode(content or ""))
        if size > FILE_BYTES_MAX:
            message = f"has {size:,} bytes, at most {FILE_BYTES_MAX:,} are taken, write it into a volume"
            raise refused(self.node, message)
        return content


class ConfigFields(StoredFields):
    """The keys of a top-level config declaration."""

    choices = "'file: PATH' or 'environment: NAME' or 'content: …'"
    kind = SecretKind.CONFIG
    written = key(lambda node: _base64(any_string(node)), None, name="content", means_empty=True)


class SecretFields(StoredFields):
    """The keys of a top-level secret declaration."""

    driver = unsupported("remove it and write `file` or `environment`")
    driver_opts = unsupported("remove it and write `file` or `environment`")


def stored(kind: type[StoredFields]) -> Callable[[Node, StackReading], MappingOf[str, DeclaredFile | None]]:
    """Return a reader for the top-level `configs` or `secrets` section.

    The reader maps invalid declarations to None, so that the services using them do not get follow-up errors.
    """

    def reader(node: Node, reading: StackReading) -> MappingOf[str, DeclaredFile | None]:
        def content(entry: MappingEntry) -> DeclaredFile | None:
            if not re.fullmatch(VOLUME_NAME, entry.key):
                message = "cannot be its name, write letters, digits and _ . - (a letter or digit first)"
                raise refused(entry, message)
            own = reading.stack + OWNER_MARK + entry.key
            size = reading.given.sealed.get(secret_id(kind.kind, own))
            stand_in = None if size is None else _base64("\0" * size)
            return kind(entry.value, replace(reading, stand_in=stand_in)).declared(entry.key, own)

        files = each_named(node, content, reading)
        return {entry.key: files.get(entry.key) for entry in mapping(node).entries}

    return reader


class Include(Fields):
    """An item of `include`. Includes are resolved before the other keys are parsed (see `files.assembly`)."""

    path = needed(texts, "other.yaml", moved=resolved)
    env_file = key(texts, None, moved=resolved)
    project_directory = key(string, "", moved=resolved)


class File(Fields):
    """The top-level keys of a Compose file."""

    version = warned("obsolete, remove it: the format has no versions any more")
    name = key(string, "")
    include = elsewhere(below=Include, suffix="[]", moved=resolved)
    services = elsewhere(below=ServiceFields, suffix=".*")
    volumes = key(read_volumes, None, nullable=True, below=VolumeFields, suffix=".*")
    configs = key(stored(ConfigFields), EMPTY, nullable=True, below=ConfigFields, suffix=".*")
    secrets = key(stored(SecretFields), EMPTY, nullable=True, below=SecretFields, suffix=".*")
    networks = key(read_networks, None, nullable=True, below=NetworkFields, suffix=".*")
    models = unsupported("run the model as a service of its own", ".*.name .*.model .*.context_size .*.runtime_flags")


def _declared(fields: type[Fields], parent: str) -> Iterator[tuple[str, Key[Any]]]:
    for name, declared in fields.keys.items():
        path = f"{parent}.{name}" if parent else name
        yield path, declared
        if "below" in declared.options:
            yield from _declared(declared.options["below"], path + declared.options.get("suffix", ""))


KEYS = dict(_declared(File, ""))
_NOTHING_SAID = Options()


def rules_of(pattern: str) -> Options:
    """Return the merge options of the key at a path pattern."""
    return KEYS[pattern].options if pattern in KEYS else _NOTHING_SAID


def has_effect(pattern: str) -> bool:
    """Return whether a path pattern is outside every ignored or unsupported key."""
    ineffective_paths = (path for path, declared in KEYS.items() if declared.why)
    return not any(pattern == path or pattern.startswith((f"{path}.", f"{path}[")) for path in ineffective_paths)


def below_pattern(pattern: str, key: str) -> str:
    """Return the path pattern of a child node. For a list item, `key` is `[]`."""
    if key == "[]":
        return f"{pattern}[]"
    if rules_of(pattern).get("suffix") == ".*":
        return f"{pattern}.*"
    return f"{pattern}.{key}" if pattern else key
