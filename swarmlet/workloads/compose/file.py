"""A Compose file from its top: `File`, and what it declares beside its services, for them to refer to.

A volume belongs to its stack (`STACK_KEY`) unless it says its own name or is external, and is local to a node. Contents
of configs and secrets are read where the stack is deployed and sent along: tasks run on other hosts. The cluster
stores them sealed as `STACK:NAME`; an external one is there already, under a name of its own.

`KEYS` has all keys by their paths (`services.*.ports[].target`): `*` is a name that the user chooses, `[]` an item of a
list. Files are merged by these paths, and tests hold them against the specification's schema and against
docs/compose.md, which says what each key does.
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
"""Of `o`: the device is a path then, and as in Compose a relative one is seen from the Compose file."""


class ExternalName(Fields):
    name = key(string, "")


def _external(node: Node, reading: StackReading) -> str | None:
    """None where it is the stack's own, else the name that the older form has for it."""
    if isinstance(node, Mapping):
        return ExternalName(node, reading).name
    return "" if boolean(node, reading) else None


class MayBeExternal(Fields):
    def check(self) -> None:
        """Who made what is external said how."""
        is_external = self.value_of(self.keys["external"]) is not None
        for entry in mapping(self.node).entries if is_external else ():
            says_nothing = is_null(entry.value) or (isinstance(entry.value, Mapping) and not entry.value.entries)
            if entry.key not in ("external", "name") and not entry.key.startswith("x-") and not says_nothing:
                message = "says how to make what is external and made already, remove this or 'external'"
                self.reading.refuse(entry, message)


def _driver_options(node: Node, reading: StackReading) -> dict[str, str]:
    """Of the local driver: what mount(8) is given."""
    found: dict[str, str] = {}
    device = node
    for pair in pairs(node):
        if pair.name not in _DRIVER_OPTIONS:
            raise refused(pair.node, f"{shown(pair.name)} is no option of the local driver, write type, device or o")
        if pair.value:
            found[pair.name] = pair.value
            device = pair.node if pair.name == "device" else device
    if found and "device" not in found:
        raise refused(node, "has no 'device', write what is mounted there, like ':/export/data' of an NFS server")
    if not _BINDS.isdisjoint(found.get("o", "").split(",")):
        found["device"] = path_on_nodes(device, found["device"], reading)
    return dict(sorted(found.items()))


class VolumeFields(MayBeExternal):
    name = key(matching(VOLUME_NAME, "is no name for a volume, write letters, digits and _ . -"), "")
    external = key(_external, None, below=ExternalName)
    driver = key(one_of("local"), "local")
    driver_opts = key(_driver_options, EMPTY, moved=moved, suffix=".*")
    labels = warned("have no effect: a volume is made on its node when a task first needs it, without labels")


def read_volumes(node: Node, reading: StackReading) -> MappingOf[str, DeclaredVolume]:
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

    found = each_named(node, volume, reading)
    # Also for a faulty declaration, lest its users were blamed for it.
    return {
        each.key: found.get(each.key, DeclaredVolume(f"{reading.stack}_{each.key}")) for each in mapping(node).entries
    }


class NetworkFields(MayBeExternal):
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
    """Their full names. An external one is whichever other stacks name, too: nobody has to make it."""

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

    found = each_named(node, full_name, reading)
    # Also for a faulty declaration, lest its users were blamed for it.
    named = {each.key: found.get(each.key, each.key) for each in mapping(node).entries}
    return {DEFAULT_NETWORK: own_network(reading.stack), **named}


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
    """Of a config or a secret."""

    kind = SecretKind.SECRET
    choices = "'file: PATH' or 'environment: NAME'"
    name = key(string, "")
    file = key(_file, None, moved=resolved)
    environment = key(_variable, None)
    external = key(_external, None, below=ExternalName)
    labels = warned("have no effect, it is known by its stack and its name")
    template_driver = unsupported("remove it and write the content as it is to be")

    def declared(self, written: str, own: str) -> DeclaredFile | None:
        """`own`: its name unless it is external. None as of `content`. Raises `ComposeError`."""
        if self.external is not None:
            name = self.name or self.external or written
            if not re.fullmatch(EXTERNAL_NAME, name):
                raise refused(self.node, f"{shown(name)} is no name of a {self.kind}, write letters, digits and _ . -")
            return DeclaredFile(name)
        if (node := self.node_of("name")) is not None:
            self.reading.warn(node, f"has no effect without 'external', the {self.kind} belongs to its stack")
        content = self.content()
        if content is not None and (self.has("file") or self.has("environment")):
            self.reading.sealable[secret_id(self.kind, own)] = content
        return None if content is None else DeclaredFile(own, content)

    def content(self) -> str | None:
        """In base64; None for a faulty one, or one that is not here yet. Raises `ComposeError`."""
        sources = [name for name in ("file", "environment", "content") if name in self.keys and self.has(name)]
        if len(sources) != 1:
            problem = "must have one content" if not sources else f"has more than one content ({', '.join(sources)})"
            raise self.lack(f"{problem}, write {self.choices}")
        found: str | None = self.value_of(self.keys[sources[0]])
        size = len(base64.b64decode(found or ""))
        if size > FILE_BYTES_MAX:
            message = f"has {size:,} bytes, at most {FILE_BYTES_MAX:,} are taken, write it into a volume"
            raise refused(self.node, message)
        return found


class ConfigFields(StoredFields):
    choices = "'file: PATH' or 'environment: NAME' or 'content: …'"
    kind = SecretKind.CONFIG
    written = key(lambda node: _base64(any_string(node)), None, name="content", means_empty=True)


class SecretFields(StoredFields):
    driver = unsupported("remove it and write `file` or `environment`")
    driver_opts = unsupported("remove it and write `file` or `environment`")


def stored(kind: type[StoredFields]) -> Callable[[Node, StackReading], MappingOf[str, DeclaredFile | None]]:
    """Reads the contents of all configs or all secrets, by name; None for a faulty one, lest its users were blamed."""

    def reader(node: Node, reading: StackReading) -> MappingOf[str, DeclaredFile | None]:
        def content(entry: MappingEntry) -> DeclaredFile | None:
            if not re.fullmatch(VOLUME_NAME, entry.key):
                message = "cannot be its name, write letters, digits and _ . - (a letter or digit first)"
                raise refused(entry, message)
            own = reading.stack + OWNER_MARK + entry.key
            size = reading.given.sealed.get(secret_id(kind.kind, own))
            stand_in = None if size is None else _base64("\0" * size)
            return kind(entry.value, replace(reading, stand_in=stand_in)).declared(entry.key, own)

        found = each_named(node, content, reading)
        return {entry.key: found.get(entry.key) for entry in mapping(node).entries}

    return reader


class Include(Fields):
    """An item of `include`, which is followed before the rest is read (`files.assembly`)."""

    path = needed(texts, "other.yaml", moved=resolved)
    env_file = key(texts, None, moved=resolved)
    project_directory = key(string, "", moved=resolved)


class File(Fields):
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
    """How values there are merged; an item of a list has its key's."""
    return KEYS[pattern].options if pattern in KEYS else _NOTHING_SAID


def has_effect(pattern: str) -> bool:
    """False below keys without support, too."""
    without = (path for path, declared in KEYS.items() if declared.why)
    return not any(pattern == path or pattern.startswith((f"{path}.", f"{path}[")) for path in without)


def below_pattern(pattern: str, key: str) -> str:
    """The pattern of a mapping's value, or of an item of a list, whose key is `[]`."""
    if key == "[]":
        return f"{pattern}[]"
    if rules_of(pattern).get("suffix") == ".*":
        return f"{pattern}.*"
    return f"{pattern}.{key}" if pattern else key
