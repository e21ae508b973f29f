"""The top level of a Compose file (`TopLevelFields`) and its volume, network, config and secret declarations.

Volumes are named `STACK_KEY` unless they set `name` or are external. The client reads the
contents of configs and secrets and sends them with the deploy, because tasks run on other hosts. The cluster stores
them encrypted as `STACK:NAME`. External ones already exist under their own names.

`KEYS` indexes all keys by path pattern (`services.*.ports[].target`), where `*` is a user-chosen name and `[]` a list
item. Merging and the Compose reference in the docs use these patterns, and tests compare them with the Compose schema.
"""

import base64
import binascii
import re
from collections.abc import Callable, Iterator
from collections.abc import Mapping as MappingOf
from dataclasses import replace
from typing import Any

from swarmlet.compose.backups import BackupFields, DeclaredPolicy, check_stack_settings, read_backup
from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.ipam import Ipam
from swarmlet.compose.keys import (
    EMPTY,
    ComposeKey,
    ComposeMapping,
    ConvertibleMapping,
    KeyOptions,
    ignored_key,
    key,
    nested_key,
    read_named_entries,
    required_key,
    restriction_reader,
    unparsed_key,
    unsupported_key,
)
from swarmlet.compose.normalization import resolve_relative_path, scalar_text
from swarmlet.compose.parse_context import (
    DEFAULT_NETWORK,
    VOLUME_NAME_PATTERN,
    AbsentVariable,
    DeclaredFile,
    DeclaredVolume,
    InputKind,
    MissingInput,
    ParseContext,
    SecretSource,
    compose_error_at,
)
from swarmlet.compose.scalars import (
    boolean,
    byte_size,
    check_pattern,
    duration,
    duration_at_least,
    expect_mapping,
    integer,
    lease_duration,
    name_value_pairs,
    one_of,
    parse_possibly_empty_string,
    parse_string_or_list,
    string,
)
from swarmlet.compose.service.extension import read_auto_update
from swarmlet.compose.service.mounts import rebase_mount_source, resolve_host_path
from swarmlet.compose.service.service import ServiceFields
from swarmlet.compose.yaml_nodes import Mapping, MappingEntry, Node, is_null
from swarmlet.errors import quote_for_message
from swarmlet.model.backups import BackupPolicy
from swarmlet.model.exclusive import LEADER_WAIT_FACTOR
from swarmlet.model.secrets import EXTERNAL_NAME_PATTERN, OWNER_SEPARATOR, VALUE_BYTES_MAX, SecretKind, secret_id
from swarmlet.model.spec import default_network_name
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER
from swarmlet.model.volumes import VOLUME_COPIES_MAX, VolumeClass, VolumeOptions
from swarmlet.model.warnings import WarningKind

FILE_BYTES_MAX = VALUE_BYTES_MAX
_DEFAULT_VOLUME_OPTIONS = VolumeOptions()
_DRIVER_OPTIONS = ("type", "device", "o")
_HARMLESS_NETWORK_OPTION = re.compile(
    r"(driver\.mtu|bridge\.name|bridge\.default_bridge|container_iface_prefix|parent|(mac|ip)vlan_mode|ipvlan_flag)=.*"
    r"|(bridge\.enable_icc|bridge\.enable_ip_masquerade)=(?i:true|1)|enable_ipv6=.*|bridge\.host_binding_ipv4=0\.0\.0\.0"
    r"|encrypted=.*"  # traffic between nodes is always encrypted
)
_BIND_OPTIONS = frozenset({"bind", "rbind"})
"""Mount options (`o`) that make `device` a path. As in Compose, a relative path starts at the Compose file."""


class ExternalNameFields(ComposeMapping):
    """The legacy long form of `external`, which is `external: {name: NAME}`."""

    name = key(string, "", empty=EmptyRule.OPTIONAL)
    """The older syntax for `external: true` with `name`."""


def _read_external(node: Node, context: ParseContext) -> str | None:
    """Parse `external`: None if not external, otherwise the name from the legacy form or ""."""
    if isinstance(node, Mapping):
        return ExternalNameFields(node, context).name
    return "" if boolean(node, context) else None


class ExternalResourceFields(ComposeMapping):
    """Base class for top-level declarations that can be marked `external`."""

    def check(self) -> None:
        """Reject creation options on an external resource, which already exists."""
        is_external = self.value_of(self.keys["external"]) is not None
        if not is_external:
            return
        for entry in expect_mapping(self.node).entries:
            is_empty = is_null(entry.value) or (isinstance(entry.value, Mapping) and not entry.value.entries)
            if entry.key in self.keys.keys() - {"external", "name"} and not is_empty:
                message = "configures an external resource, which already exists, remove this or 'external'"
                self.parse_context.report_error(entry, message)


def _read_driver_options(node: Node, context: ParseContext) -> dict[str, str]:
    """Parse the options of the local volume driver, which are passed to mount(8)."""
    options: dict[str, str] = {}
    device_node = node
    for pair in name_value_pairs(node):
        if pair.name not in _DRIVER_OPTIONS:
            raise compose_error_at(
                pair.node,
                f"{quote_for_message(pair.name)} is not an option of the local driver, write type, device or o",
            )
        if pair.value:
            options[pair.name] = pair.value
            device_node = pair.node if pair.name == "device" else device_node
    if options and "device" not in options:
        raise compose_error_at(
            node, "has no 'device', write what is mounted there, like ':/export/data' of an NFS server"
        )
    is_bind_mount = not _BIND_OPTIONS.isdisjoint(options.get("o", "").split(","))
    if is_bind_mount:
        options["device"] = resolve_host_path(device_node, options["device"], context)
    return dict(sorted(options.items()))


class VolumeExtensionFields(ConvertibleMapping[VolumeOptions]):
    """The keys of a volume's `x-swarmlet` section."""

    model = VolumeOptions
    replicas = key(integer(1, VOLUME_COPIES_MAX), _DEFAULT_VOLUME_OPTIONS.replicas)
    """Nodes that hold a copy: 1 to 3. Default: 1, or 2 with the stack's `survive`."""
    confirms_writes = key(boolean, True, name="confirm_writes")
    """`false` lets the ingress answer a write before [the other copies have it](../guides/volumes.md#confirmed-writes).
    That is faster, but a failover then loses the last seconds.
    """
    sync_interval_s = key(
        duration_at_least(duration, 1.0), _DEFAULT_VOLUME_OPTIONS.sync_interval_s, name="sync_interval"
    )
    """How often changes are sent to the other copies, unless a response waits for them. Default: 5s."""
    max_lag_s = key(duration, _DEFAULT_VOLUME_OPTIONS.max_lag_s, name="max_lag")
    """Fail over automatically only if at most this period of writes is lost, including the lease. Default: 60s."""
    lease_s = key(lease_duration, _DEFAULT_VOLUME_OPTIONS.lease_s, name="lease")
    """The [lease](../concepts/failure-handling.md#leases) of its writers, as for a service."""
    has_snapshots = key(boolean, True, name="snapshot")
    """`false` leaves it out of the [snapshot before each deployment](../guides/undo.md) and of points in time, so that
    a restore does not change it. For caches and bulk media.
    """
    btrfs = key(boolean, False)
    """Keep it on btrfs without replicas, for [instant snapshots and points in time](../guides/undo.md#points-in-time).
    `replicas` above 1 and `size` imply this.
    """
    size_bytes = key(byte_size, 0, name="size")
    """The most data that it may hold, without snapshots, as a btrfs quota. Default: no limit."""
    snapshot_interval_s = key(
        duration_at_least(duration, 2.0), _DEFAULT_VOLUME_OPTIONS.snapshot_interval_s, name="snapshot_interval"
    )
    """How often a btrfs volume gets a point in time. The shortest in the stack applies. Default: 1m."""
    keep_snapshots_s = key(duration, _DEFAULT_VOLUME_OPTIONS.keep_snapshots_s, name="keep_snapshots")
    """For how long a thinned series of them is kept. The longest applies. Default: 24h. `0s` takes none."""
    declared_backup = key(read_backup, None, name="backup", nested_fields=BackupFields, empty=EmptyRule.COLLECTION)
    """Settings for its stack's [backups](../guides/backups.md). `schedule`, `time_zone`, `repository`, `keep`, `test`
    and `test_interval` apply to the whole stack. `false` leaves this volume out.
    """

    def to_value(self) -> VolumeOptions:
        """Build the volume's settings."""
        policy = self.declared_backup if isinstance(self.declared_backup, BackupPolicy) else None
        return self.build_model(VolumeOptions, backup=policy, is_left_out_of_backups=self.declared_backup is False)

    def check(self) -> None:
        """Warn about settings that have no effect or prevent automatic failover."""
        # `self.warn` does nothing if the key that it names is absent.
        is_replicated = self.replicas > 1 if self.has_key("replicas") else self.parse_context.survives_server
        is_on_btrfs = self.btrfs or is_replicated or self.size_bytes
        if not is_on_btrfs:
            for name in ("snapshot_interval", "keep_snapshots"):
                self.warn(WarningKind.BTRFS_SETTING, name, "has no effect on a plain directory, write 'btrfs: true'")
        if not is_replicated:
            for name in ("sync_interval", "max_lag", "confirm_writes"):
                self.warn(
                    WarningKind.REPLICATION_SETTING,
                    name,
                    "has no effect on a volume with one copy, write 'replicas: 2'",
                )
        # A failover first waits for the old writer's lease to expire, and that wait counts towards `max_lag`.
        elif self.max_lag_s <= (needed_s := self.sync_interval_s + self.lease_s * LEADER_WAIT_FACTOR):
            cause = f"'max_lag' does not exceed 'sync_interval' plus the wait for the 'lease' ({needed_s:.0f}s)"
            self.parse_context.warn(
                WarningKind.MANUAL_FAILOVER,
                self.node,
                f"{cause}, so a failover will wait for 'swarmlet volume promote'",
            )


def _check_volume_name(node: Node, name: str) -> str:
    """Return a valid volume name with its slot placeholder in canonical form. Raises `ComposeError`."""
    remedy = "is not a valid volume name, write letters, digits and _ . -"
    check_pattern(node, SLOT_PLACEHOLDER.sub("1", name), VOLUME_NAME_PATTERN, remedy)
    return SLOT_PLACEHOLDER.sub("{{.Task.Slot}}", name)


class VolumeFields(ExternalResourceFields):
    """The keys of a top-level volume declaration."""

    name = key(lambda node: _check_volume_name(node, string(node)), "", empty=EmptyRule.OPTIONAL)
    """The volume's name in the cluster. Default: STACK_KEY. With `{{.Task.Slot}}`, each replica has its own volume."""
    external = key(_read_external, None, nested_fields=ExternalNameFields)
    """`true` uses the name as written, without the stack prefix.

    The volume must exist: make it with `swarmlet volume create` or `swarmlet volume import`.
    """
    driver = key(one_of("local"), "local", empty=EmptyRule.ABSENT)
    """`local` only."""
    driver_opts = key(
        _read_driver_options, EMPTY, rebase_path=rebase_mount_source, path_suffix=".*", empty=EmptyRule.OPTIONAL
    )
    """The `type`, `device` and `o` of mount(8), such as `nfs`, `:/export/data` and `addr=10.0.0.5`. A network file
    system gives every node the same data. With `bind` in `o`, the device is a [host path](#host-paths), which may be
    relative. `o` is stored encrypted.
    """
    labels = ignored_key("have no effect: a volume is created on its node when a task first needs it, without labels")
    options = key(VolumeExtensionFields.read, None, name="x-swarmlet", empty=EmptyRule.COLLECTION)
    """Swarmlet's settings for the volume."""

    def check(self) -> None:
        """Reject copies of storage that swarmlet does not manage."""
        super().check()
        if self.driver_opts and SLOT_PLACEHOLDER.search(self.name):
            self.report_error("name", "all replicas would mount the device in 'driver_opts', remove one of the two")
        if self.driver_opts and self.options is not None and self.options.replicas > 1:
            self.report_error("x-swarmlet", "a volume with 'driver_opts' cannot be replicated, remove one of the two")
        elif self.driver_opts and self.options is not None and self.options.volume_class is VolumeClass.BTRFS:
            self.report_error("x-swarmlet", "a volume with 'driver_opts' cannot be on btrfs, remove one of the two")
        elif self.driver_opts and self.options is not None and self.options.backup:
            self.report_error("x-swarmlet", "a volume with 'driver_opts' cannot be backed up, remove one of the two")


def read_volumes(node: Node, context: ParseContext) -> MappingOf[str, DeclaredVolume]:
    """Parse the top-level `volumes` section into declared volumes by key."""

    def read_volume(entry: MappingEntry) -> DeclaredVolume:
        stack_scoped_name = f"{context.stack}_{entry.key}"
        if not re.fullmatch(VOLUME_NAME_PATTERN, entry.key):
            message = "not a valid volume name, write letters, digits and _ . - (a letter or digit first)"
            raise compose_error_at(entry, message)
        if is_null(entry.value):
            return DeclaredVolume(stack_scoped_name)
        fields = VolumeFields(entry.value, context)
        # `external` is None for an ordinary volume. Otherwise it is the name from the legacy syntax, or "".
        if fields.external is None:
            return DeclaredVolume(fields.name or stack_scoped_name, fields.driver_opts, options=fields.options)
        name = fields.name or _check_volume_name(entry.value, fields.external or entry.key)
        return DeclaredVolume(name, is_external=True)

    volumes = read_named_entries(node, read_volume, context)
    declared_policies = []
    for entry in expect_mapping(node).entries:
        options = volumes[entry.key].options if entry.key in volumes else None
        if options and options.backup:
            declared_policies.append(DeclaredPolicy(entry.key, entry.value, options.backup))
    check_stack_settings(declared_policies, context)
    # Include invalid declarations, so that the services using them do not get follow-up errors.
    return {
        entry.key: volumes.get(entry.key, DeclaredVolume(f"{context.stack}_{entry.key}"))
        for entry in expect_mapping(node).entries
    }


def _check_network_options(node: Node) -> None:
    """Reject each option of a network's driver that may restrict its traffic, such as `enable_icc: false`."""
    for pair in name_value_pairs(node) if isinstance(node, Mapping) else ():
        option = f"{pair.name}={pair.value or ''}"
        if not _HARMLESS_NETWORK_OPTION.fullmatch(option.removeprefix("com.docker.network.")):
            problem = "is not supported by swarmlet (yet), and may restrict the network"
            remedy = "remove it, and write 'internal', 'allow_from' or an address in 'ports' instead"
            raise compose_error_at(pair.node, f"{quote_for_message(option)} {problem}: {remedy}")


class NetworkFields(ExternalResourceFields):
    """The keys of a top-level network declaration."""

    name = key(string, "", empty=EmptyRule.OPTIONAL)
    """The network's full name. Default: `STACK_NETWORK`. Stacks that use the same full name share the network."""
    driver = ignored_key(
        "has no effect, networks span all nodes",
        reader=restriction_reader("(?!(bridge|overlay|macvlan|ipvlan|host)$).+", "write 'internal: true' or remove it"),
    )
    driver_opts = ignored_key("have no effect, networks span all nodes", reader=_check_network_options)
    ipam = nested_key(Ipam, nullable=True, empty=EmptyRule.COLLECTION)
    """The network's address settings."""
    external = key(_read_external, None, nested_fields=ExternalNameFields)
    """Use the name without the stack prefix. The network need not exist."""
    internal = key(boolean, False)
    """A service whose networks are all internal cannot connect to external hosts or resolve external names.

    Its published ports still work.
    """
    enable_ipv4 = ignored_key("has no effect, each node's own network decides", reader=boolean)
    enable_ipv6 = ignored_key("has no effect, each node's own network decides", reader=boolean)
    attachable = ignored_key("has no effect, only stacks run tasks", reader=boolean)
    labels = ignored_key("have no effect, no network is created")


def read_networks(node: Node, context: ParseContext) -> MappingOf[str, str]:
    """Parse the top-level `networks` section into full network names by key.

    An external network need not be created: all stacks that use its name share it.
    """

    def read_network(entry: MappingEntry) -> str:
        stack_scoped_name = f"{context.stack}_{entry.key}"
        if is_null(entry.value):
            return stack_scoped_name
        fields = NetworkFields(entry.value, context)
        # `external` is None for an ordinary network. Otherwise it is the name from the legacy syntax, or "".
        default_name = stack_scoped_name if fields.external is None else fields.external or entry.key
        name = fields.name or default_name
        if not name.isprintable():
            raise compose_error_at(entry, "the network's name has a control character, remove it")
        if fields.external is not None and name == "none":
            raise compose_error_at(entry, "Docker's network 'none' does not exist here, write 'network_mode: none'")
        context.subnets[name] = fields.ipam.subnets
        if fields.internal:
            context.internal_networks.add(name)
        return name

    full_names = read_named_entries(node, read_network, context)
    # Include invalid declarations, so that the services using them do not get follow-up errors.
    networks = {entry.key: full_names.get(entry.key, entry.key) for entry in expect_mapping(node).entries}
    return {DEFAULT_NETWORK: default_network_name(context.stack), **networks}


def _encode_base64(text: str) -> str:
    return base64.b64encode(text.encode(errors="surrogateescape")).decode()


def _read_file_content(node: Node, context: ParseContext) -> str | None:
    """Return the base64 content of a config's or secret's `file`, or None if it is missing during a validation."""
    path = string(node)
    content = context.inputs.contents.get(path) if context.placeholder_content is None else context.placeholder_content
    if content is None:
        message = f"the file {path} is missing, create it before you deploy"
        _report_missing_content(node, message, MissingInput(InputKind.CONTENT_FILE, path), context)
        return None
    try:
        base64.b64decode(content, validate=True)
    except binascii.Error as error:
        raise compose_error_at(
            node, f"the content sent for {path} is not base64, send it with `swarmlet deploy`"
        ) from error
    return content


def _read_variable_content(node: Node, context: ParseContext) -> str | None:
    """Return the base64 value of the variable that `environment` names, or None if it is unset in a validation."""
    name = string(node)
    if context.placeholder_content is not None:
        return context.placeholder_content  # the real value is encrypted, or no service uses it
    value = context.inputs.variables.get(name)
    if value is None:
        message = f"the variable {quote_for_message(name)} is not set, set it before you deploy"
        _report_missing_content(node, message, MissingInput(InputKind.VARIABLE, name), context)
        return None
    if not value:
        context.diagnostics.note_absent_variable(AbsentVariable(name, node.place))
    return _encode_base64(value)


def _report_missing_content(node: Node, message: str, missing: MissingInput, context: ParseContext) -> None:
    """Raise `ComposeError` during a deploy, but only warn during a validation."""
    if context.deploying:
        raise compose_error_at(node, message, missing)
    context.warn(WarningKind.MISSING_CONTENT, node, message)


class ConfigOrSecretFields(ExternalResourceFields):
    """The keys that top-level config and secret declarations share."""

    kind = SecretKind.SECRET
    choices = "'file: PATH' or 'environment: NAME'"
    name = key(string, "", empty=EmptyRule.OPTIONAL)
    """The name of an external config or secret in the cluster. Default: its key."""
    file = key(_read_file_content, None, rebase_path=resolve_relative_path, empty=EmptyRule.OPTIONAL)
    """The file with the content, relative to the Compose file. It is read on the machine that deploys."""
    environment = key(_read_variable_content, None, empty=EmptyRule.OPTIONAL)
    """The variable in the deploying shell that holds the content."""
    external = key(_read_external, None, nested_fields=ExternalNameFields)
    """Use a value that `swarmlet secret create --config` or `swarmlet secret create` has stored for this stack."""
    labels = ignored_key("have no effect, it is identified by its stack and name")
    template_driver = unsupported_key("remove it and write the final content")

    def to_declared_file(self, key_name: str, stack_scoped_name: str) -> DeclaredFile | None:
        """Build the declared config or secret, or return None if its content is invalid or unavailable.

        Args:
            key_name: Its key in the Compose file.
            stack_scoped_name: Its name in the cluster unless it is external.

        Raises:
            ComposeError: If the external name or the content is invalid.
        """
        if self.external is not None:
            name = self.name or self.external or key_name
            if not re.fullmatch(EXTERNAL_NAME_PATTERN, name):
                raise compose_error_at(
                    self.node,
                    f"{quote_for_message(name)} is not a valid {self.kind} name, write letters, digits and _ . -",
                )
            return DeclaredFile(name)
        if (node := self.node_for_key("name")) is not None:
            self.parse_context.warn(
                WarningKind.SECRET_NAME, node, f"has no effect without 'external', the {self.kind} belongs to its stack"
            )
        content = self.read_content()
        # The client sends the content of a file or variable separately, and may encrypt it. Inline content is part of
        # the Compose file.
        if content is not None and (self.has_key("file") or self.has_key("environment")):
            self.parse_context.encryptable_contents[secret_id(self.kind, stack_scoped_name)] = content
        if content is None:
            return None
        file = self.node_for_key("file")
        if file is None:
            return DeclaredFile(stack_scoped_name, content)
        inputs = self.parse_context.inputs
        path = string(file)
        return DeclaredFile(stack_scoped_name, content, inputs.executables.get(path, False), inputs.owners.get(path))

    def read_content(self) -> str | None:
        """Return the content in base64, or None if it is invalid or not available yet.

        Raises:
            ComposeError: If there is not exactly one content source, or the content is too large.
        """
        sources = [name for name in ("file", "environment", "content") if name in self.keys and self.has_key(name)]
        if len(sources) != 1:
            problem = "must have one content" if not sources else f"has more than one content ({', '.join(sources)})"
            raise self.missing_key_error(f"{problem}, write {self.choices}")
        content: str | None = self.value_of(self.keys[sources[0]])
        size = len(base64.b64decode(content or ""))
        if size > FILE_BYTES_MAX:
            message = f"has {size:,} bytes, but at most {FILE_BYTES_MAX:,} are allowed, write it into a volume"
            raise compose_error_at(self.node, message)
        return content


class ConfigFields(ConfigOrSecretFields):
    """The keys of a top-level config declaration."""

    choices = "'file: PATH' or 'environment: NAME' or 'content: …'"
    kind = SecretKind.CONFIG
    inline_content = key(
        lambda node: _encode_base64(parse_possibly_empty_string(node)), None, name="content", empty=EmptyRule.KEPT
    )
    """The content, inline. Variables are interpolated."""


class SecretFields(ConfigOrSecretFields):
    """The keys of a top-level secret declaration."""

    driver = unsupported_key("remove it and write `file` or `environment`")
    driver_opts = unsupported_key("remove it and write `file` or `environment`")


def config_or_secret_reader(
    fields_class: type[ConfigOrSecretFields],
) -> Callable[[Node, ParseContext], MappingOf[str, DeclaredFile | None]]:
    """Return a reader for the top-level `configs` or `secrets` section.

    The reader maps invalid declarations to None, so that the services using them do not get follow-up errors.
    """

    def reader(node: Node, context: ParseContext) -> MappingOf[str, DeclaredFile | None]:
        def read_declaration(entry: MappingEntry) -> DeclaredFile | None:
            if not re.fullmatch(VOLUME_NAME_PATTERN, entry.key):
                message = "is not a valid name, write letters, digits and _ . - (a letter or digit first)"
                raise compose_error_at(entry, message)
            stack_scoped_name = context.stack + OWNER_SEPARATOR + entry.key
            encrypted_size = context.inputs.encrypted_sizes.get(secret_id(fields_class.kind, stack_scoped_name))
            is_used = (f"{fields_class.kind}s", entry.key) in context.used_contents
            placeholder: str | None
            if not is_used:
                placeholder = ""  # so that the file or variable of an unused declaration need not exist
            elif encrypted_size is not None:
                # The parser cannot read content that the client sends encrypted, so zero bytes stand in for it.
                placeholder = _encode_base64("\0" * encrypted_size)
            else:
                placeholder = None  # the real content is read
            fields = fields_class(entry.value, replace(context, placeholder_content=placeholder))
            declared = fields.to_declared_file(entry.key, stack_scoped_name)

            # Record where the client finds the content. Builds need that even for a secret that no service mounts.
            if fields.external is None:
                source = SecretSource(
                    file=scalar_text(fields.node_for_key("file")),
                    variable=scalar_text(fields.node_for_key("environment")),
                )
                context.content_sources[secret_id(fields_class.kind, stack_scoped_name)] = source
                if fields_class is SecretFields:
                    context.secret_sources[entry.key] = source  # builds name a secret by its key in the file
            if not is_used and fields.external is None:
                # No deployed service uses this content, so the client does not send it.
                context.encryptable_contents.pop(secret_id(fields_class.kind, stack_scoped_name), None)
                return None
            return declared

        files = read_named_entries(node, read_declaration, context)
        return {entry.key: files.get(entry.key) for entry in expect_mapping(node).entries}

    return reader


class IncludeFields(ComposeMapping):
    """An item of `include`. Includes are resolved before the other keys are parsed (see `files.assembly`)."""

    path = required_key(parse_string_or_list, "other.yaml", rebase_path=resolve_relative_path)
    """The file, or several files to merge. Required."""
    env_file = key(parse_string_or_list, None, rebase_path=resolve_relative_path, empty=EmptyRule.COLLECTION)
    """Default variables for these files. Default: `.env` in their directory."""
    project_directory = key(string, "", rebase_path=resolve_relative_path, empty=EmptyRule.OPTIONAL)
    """The base directory for relative paths in these files."""


class StackExtensionFields(ComposeMapping):
    """The keys of the top-level `x-swarmlet` section."""

    auto_update = key(read_auto_update, None)
    """The default for each service's `x-swarmlet.auto_update`. Default: `off`."""
    survive = key(one_of("server", "off"), "off")
    """`server` gives each volume of the stack two copies, unless it sets `replicas`, so that the stack survives the
    [loss of a server](../guides/server-loss.md). Default: `off`.
    """


class TopLevelFields(ComposeMapping):
    """The top-level keys of a Compose file."""

    version = ignored_key("obsolete, remove it: the format has no versions any more")
    name = key(string, "", empty=EmptyRule.OPTIONAL)
    """The stack's name, unless `swarmlet deploy` is given one or `COMPOSE_PROJECT_NAME` is set."""
    include = unparsed_key(
        nested_fields=IncludeFields, path_suffix="[]", rebase_path=resolve_relative_path, empty=EmptyRule.COLLECTION
    )
    """Other Compose files to add: paths or mappings. Paths inside them are relative to their own directory."""
    services = unparsed_key(nested_fields=ServiceFields, path_suffix=".*", empty=EmptyRule.COLLECTION)
    """The stack's services, by name."""
    volumes = key(
        read_volumes, None, nullable=True, nested_fields=VolumeFields, path_suffix=".*", empty=EmptyRule.COLLECTION
    )
    """Named [volumes](../concepts/data.md). Each is stored on one node, where its services then run."""
    configs = key(
        config_or_secret_reader(ConfigFields),
        EMPTY,
        nullable=True,
        nested_fields=ConfigFields,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """Files that services mount, by name. Their contents are uploaded with the deploy."""
    secrets = key(
        config_or_secret_reader(SecretFields),
        EMPTY,
        nullable=True,
        nested_fields=SecretFields,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """Like `configs`, but mounted in /run/secrets. Both are [stored encrypted](#configs-and-secrets)."""
    networks = key(
        read_networks, None, nullable=True, nested_fields=NetworkFields, path_suffix=".*", empty=EmptyRule.COLLECTION
    )
    """[Networks](../guides/service-discovery.md#isolate-services-with-networks) that services join.

    Each spans all nodes.
    """
    extension = nested_key(StackExtensionFields, name="x-swarmlet", empty=EmptyRule.COLLECTION)
    """Settings for the whole stack."""
    models = unsupported_key(
        "run the model as a service of its own", ".*.name .*.model .*.context_size .*.runtime_flags"
    )


def _walk_keys(fields: type[ComposeMapping], parent: str) -> Iterator[tuple[str, ComposeKey[Any]]]:
    """Yield the path pattern and the declaration of each key of a section, including all nested keys."""
    for name, declared in fields.keys.items():
        path = f"{parent}.{name}" if parent else name
        yield path, declared
        if "nested_fields" in declared.options:
            yield from _walk_keys(declared.options["nested_fields"], path + declared.options.get("path_suffix", ""))


KEYS = dict(_walk_keys(TopLevelFields, ""))
"""Every Compose key by its path pattern, in which `*` is a user-chosen name and `[]` a list item."""
_DEFAULT_OPTIONS = KeyOptions()


def merge_options_for(pattern: str) -> KeyOptions:
    """Return the merge options of the key at a path pattern."""
    return KEYS[pattern].options if pattern in KEYS else _DEFAULT_OPTIONS


def key_has_effect(pattern: str) -> bool:
    """Return whether swarmlet implements the Compose key at a path pattern, and all keys that enclose it."""
    for path, declared in KEYS.items():
        # Only ignored and rejected keys have an explanation in `why`.
        if declared.why and (pattern == path or pattern.startswith((f"{path}.", f"{path}["))):
            return False
    return True


def is_declared(pattern: str) -> bool:
    """Return whether a path pattern is the top level, a Compose key, or an item of one."""
    return not pattern or pattern.removesuffix("[]").removesuffix(".*") in KEYS


def child_key_pattern(pattern: str, key: str) -> str:
    """Return the path pattern of a child node. For a list item, `key` is `[]`."""
    if key == "[]":
        return f"{pattern}[]"
    if merge_options_for(pattern).get("path_suffix") == ".*":
        return f"{pattern}.*"
    return f"{pattern}.{key}" if pattern else key
