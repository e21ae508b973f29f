"""Parse a service's resource limits and reservations, ulimits and log size.

Limits may appear both in `deploy.resources` and in the equivalent service-level keys, if they agree.

Devices are reserved through `reservations.devices`, `generic_resources` and `gpus`, and are counted by kind. Kinds are
defined in the node configuration (`resources.devices`). The first of Compose's `capabilities` is the
kind, so `[gpu]` requests devices of the kind `gpu`. As in Compose, omitting the count requests all devices, and
`device_ids` requests exactly those devices.
"""

from collections.abc import Callable
from typing import TypeVar

from msgspec.structs import replace

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    ComposeKey,
    ComposeMapping,
    ConvertibleMapping,
    ignored_key,
    key,
    list_reader,
    nested_key,
    read_named_entries,
    reject_nested_extension,
    required_key,
    unsupported_key,
)
from swarmlet.compose.normalization import scalar_text_at_key
from swarmlet.compose.parse_context import ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.scalars import (
    byte_size,
    check_pattern,
    decimal,
    expect_mapping,
    expect_sequence,
    integer,
    pattern_reader,
    scalar_as_text,
    string,
)
from swarmlet.compose.yaml_nodes import (
    Mapping,
    MappingEntry,
    Node,
    Scalar,
    Sequence,
    get_mapping_value,
    is_null,
)
from swarmlet.errors import quote_for_message
from swarmlet.model.service.container import DEVICE_ID_PATTERN, UNLIMITED, Logging, Ulimit
from swarmlet.model.spec import ALL_DEVICES, Resources, sum_resources
from swarmlet.model.warnings import WarningKind

GPU = "gpu"
ALL = "all"
COUNT_MAX = 10_000
T = TypeVar("T", int, float)
CPUS_MAX = 10_000
PIDS_MAX = 4_194_304
"""The kernel's own limit (PID_MAX_LIMIT)."""
CPU_SHARES_MAX = 262_144
"""The kernel's maximum for CPU shares."""
MEMORY_LIMIT_BYTES_MIN = 6 * 1024 * 1024
"""The smallest memory limit, as in Docker. Less means a forgotten unit and cannot start a container."""
LOG_BYTES_MAX = 10 * 1024 * 1024
"""Maximum log size per container on its node. `logging` can only lower it."""
ULIMITS = frozenset({
    "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile", "nproc", "rss", "rtprio",
    "rttime", "sigpending", "stack",
})  # fmt: skip
"""The limits of setrlimit(2), except `as`, which no container engine accepts."""
_FILE_DRIVERS = ("json-file", "local", "k8s-file")
_read_cpuset = pattern_reader(
    r"[0-9]{1,5}(-[0-9]{1,5})?(,[0-9]{1,5}(-[0-9]{1,5})?)*",
    "is not a valid CPU set, write numbers and ranges, like 0-3 or 0,1",
    scalar_as_text,
)
_read_ulimit_value = integer(UNLIMITED, 2**63 - 1)
_KIND = r"[a-z0-9]([a-z0-9_.-]{0,61}[a-z0-9])?"

_read_device_id = pattern_reader(
    DEVICE_ID_PATTERN, "is not a valid device id, write one from a node's configuration", scalar_as_text
)
_read_count = integer(1, COUNT_MAX)


def _read_device_kind(node: Node) -> str:
    return check_pattern(node, string(node).lower(), _KIND, "is not a valid device kind, write a name like gpu")


def _read_device_ids(node: Node) -> tuple[str, ...]:
    ids = tuple(map(_read_device_id, expect_sequence(node).items))
    if len(set(ids)) < len(ids):
        raise compose_error_at(node, "requests the same device twice, write each id once")
    if not ids:
        raise compose_error_at(node, "has no id, write some like '0', or 'count: all' instead")
    return ids


class GpuRequestFields(ConvertibleMapping[Resources]):
    """The keys of a device request in `gpus`."""

    capabilities = key(
        lambda node: tuple(map(_read_device_kind, expect_sequence(node).items)), (), empty=EmptyRule.COLLECTION
    )
    """The first entry is the device kind, as in `[gpu]`. Required, except under `gpus`, where the default is `gpu`."""
    # `docker compose config` writes -1 for "all".
    count = key(lambda node: ALL_DEVICES if scalar_as_text(node) in (ALL, "-1") else _read_count(node), ALL_DEVICES)
    """A number, or `all` (the default) for all such devices on the node."""
    device_ids = key(_read_device_ids, ())
    """In place of a count: ids from the node's configuration. `0` also matches `nvidia.com/gpu=0`."""
    driver = ignored_key("has no effect, the kind of a device is its first capability", reader=string)
    options = ignored_key("have no effect, devices are passed through unchanged")

    def to_value(self) -> Resources:
        """Build the device reservation from either a count or a list of device ids."""
        kind = self.capabilities[0] if self.capabilities else GPU
        if not self.device_ids:
            return Resources(devices={kind: self.count})
        if self.has_key("count"):
            raise compose_error_at(self.node, "has 'count' and 'device_ids', remove one of them")
        return Resources(devices={kind: len(self.device_ids)}, device_ids={kind: self.device_ids})


class DeviceRequestFields(GpuRequestFields):
    """A device request in `deploy.resources.reservations.devices`."""

    def to_value(self) -> Resources:
        """Build the device reservation, requiring `capabilities` to name the kind."""
        if not self.has_key("capabilities"):
            raise self.missing_key_error("has no 'capabilities', write 'capabilities: [gpu]'")
        return super().to_value()


class DiscreteResourceFields(ConvertibleMapping[Resources]):
    """The keys of `discrete_resource_spec`, which reserves a number of devices of one kind."""

    kind = required_key(_read_device_kind, "gpu")
    """The kind, as named in the node's configuration. Required."""
    value = required_key(_read_count, "1")
    """The count. Required."""

    def to_value(self) -> Resources:
        """Build the reservation of `value` devices of this kind."""
        return Resources(devices={self.kind: self.value})


class GenericResourceFields(ConvertibleMapping[Resources]):
    """An item of `deploy.resources.reservations.generic_resources`."""

    discrete_resource_spec = required_key(DiscreteResourceFields.read, "{kind: gpu, value: 1}")
    """A kind and a count."""


def _summing_reader(read_item: Callable[[Node, ParseContext], Resources]) -> Callable[[Node, ParseContext], Resources]:
    """Return a reader for a list of device requests that adds them up."""
    return lambda node, context: sum_resources(list_reader(read_item)(node, context))


def _read_gpus(node: Node, context: ParseContext) -> Resources:
    if isinstance(node, Sequence):
        return _summing_reader(GpuRequestFields.read)(node, context)
    if scalar_as_text(node) != ALL:
        raise compose_error_at(node, "must be 'all' or a list, write lines like '- count: 1'")
    return Resources(devices={GPU: ALL_DEVICES})


def _generic_resource_kind(node: Node) -> str:
    """Return the kind of an unparsed generic resource, which identifies it when lists are merged."""
    return scalar_text_at_key(get_mapping_value(node, "discrete_resource_spec"), "kind")


def _read_pids_limit(node: Node) -> int:
    """Parse a PID limit. 0 means the node's default and -1 the kernel's maximum."""
    limit = integer(UNLIMITED, PIDS_MAX)(node)
    return PIDS_MAX if limit == UNLIMITED else limit


def _read_memory_limit(node: Node) -> int:
    """Parse a memory limit in bytes. 0 means the node's default."""
    limit = byte_size(node)
    if 0 < limit < MEMORY_LIMIT_BYTES_MIN:
        message = f"{limit} bytes are too few for any container, write at least 6m (a size without unit is in bytes)"
        raise compose_error_at(node, message)
    return limit


class ResourceLimitFields(ComposeMapping):
    """The keys of `deploy.resources.limits`."""

    cpus = key(decimal(CPUS_MAX), 0.0)
    """CPUs, such as 0.5."""
    memory = key(_read_memory_limit, 0)
    """Memory, such as 512m."""
    pids = key(_read_pids_limit, 0)
    """Processes and threads. Default: 8192."""


class ReservationFields(ComposeMapping):
    """The keys of `deploy.resources.reservations`."""

    cpus = key(decimal(CPUS_MAX), 0.0)
    """CPUs, such as 0.25."""
    memory = key(byte_size, 0)
    """Memory, such as 256m."""
    devices = key(
        _summing_reader(DeviceRequestFields.read),
        Resources(),
        nested_fields=DeviceRequestFields,
        path_suffix="[]",
        empty=EmptyRule.COLLECTION,
    )
    """[Devices to reserve](../guides/scheduling.md#reserve-gpus-and-other-devices), by the kinds in a node's
    `resources.devices`. Named devices are passed into the container and listed in `SWARMLET_DEVICES_KIND`.
    """
    generic_resources = key(
        _summing_reader(GenericResourceFields.read),
        Resources(),
        nested_fields=GenericResourceFields,
        path_suffix="[]",
        item_identity=_generic_resource_kind,
        empty=EmptyRule.COLLECTION,
    )
    """Docker Swarm's syntax for device reservations."""


class DeployResourceFields(ComposeMapping):
    """The keys of `deploy.resources`."""

    limits = nested_key(ResourceLimitFields, empty=EmptyRule.COLLECTION)
    """The most that a task can use."""
    reservations = nested_key(ReservationFields, empty=EmptyRule.COLLECTION)
    """A task is placed only on a node with this much unreserved capacity."""


class UlimitFields(ComposeMapping):
    """The soft and hard values of one ulimit."""

    soft = required_key(_read_ulimit_value, "1024")
    """The soft limit. Required."""
    hard = required_key(_read_ulimit_value, "2048")
    """The hard limit. Required."""


def _read_ulimits(node: Node, context: ParseContext) -> tuple[Ulimit, ...]:
    """Parse `ulimits` into limits sorted by name."""

    def ulimit(entry: MappingEntry) -> Ulimit:
        if entry.key not in ULIMITS:
            remedy = suggest_closest(entry.key, ULIMITS, f"one of {', '.join(sorted(ULIMITS))}")
            raise compose_error_at(entry, f"unknown ulimit, {remedy}")
        fields = UlimitFields(_expand_ulimit(entry.value), context)
        soft = fields.soft
        hard = fields.hard
        if hard != UNLIMITED and (soft == UNLIMITED or soft > hard):
            raise compose_error_at(
                entry.value, f"the soft limit {soft} is above the hard one {hard}, write at most that"
            )
        return Ulimit(name=entry.key, soft=soft, hard=hard)

    return tuple(limit for _, limit in sorted(read_named_entries(node, ulimit, context).items()))


def _normalize_ulimits(node: Node) -> Node:
    """Convert every ulimit to the long syntax, so that `soft` and `hard` can be merged separately."""
    if not isinstance(node, Mapping):
        return node
    return replace(node, entries=tuple(replace(entry, value=_expand_ulimit(entry.value)) for entry in node.entries))


def _expand_ulimit(limit: Node) -> Node:
    """Expand a single number to `{soft: number, hard: number}`. Other nodes are returned unchanged."""
    if not isinstance(limit, Scalar) or is_null(limit):
        return limit
    return Mapping(limit.place, limit.path, tuple(MappingEntry(name, limit.place, limit) for name in ("soft", "hard")))


def _read_log_size(node: Node, context: ParseContext) -> int:
    """Return `max-size` from the logging options in bytes, or 0 if it is absent. Other options cause a warning."""
    limit = 0
    reject_nested_extension(node, context)
    for entry in expect_mapping(node).entries:
        if entry.key != "max-size":
            context.warn(
                WarningKind.LOG_OPTION, entry, "has no effect, only max-size does: one log file is kept per task"
            )
            continue
        limit = byte_size(entry.value)
        if limit < 1:
            raise compose_error_at(entry.value, "must be more than 0, write a size like 1m")
        if limit > LOG_BYTES_MAX:
            message = f"no more than {LOG_BYTES_MAX >> 20}m of a task's output are kept, write that or less"
            context.warn(WarningKind.LOG_SIZE, entry.value, message)
            limit = LOG_BYTES_MAX
    return limit


class LoggingFields(ConvertibleMapping[Logging]):
    """The keys of a service's `logging`."""

    driver = key(string, "json-file", empty=EmptyRule.ABSENT)
    """`json-file`, `local` or `k8s-file` (all equivalent), or `none`. Others mean the default, with a warning."""
    options = key(_read_log_size, 0, empty=EmptyRule.ABSENT)
    """`max-size`, up to 10m. Other options are ignored, with a warning."""

    def to_value(self) -> Logging:
        """Build the logging settings, warning about log drivers that are not used."""
        if self.driver == "none":
            return Logging(driver="none")
        node = self.node_for_key("driver")
        if self.driver not in _FILE_DRIVERS and node is not None:
            message = (
                f"{quote_for_message(self.driver)} is not used: "
                "output is kept on its node and read with `swarmlet logs`"
            )
            self.parse_context.warn(WarningKind.LOG_DRIVER, node, message)
        return Logging(size_bytes_max=self.options)


def _changes_log_driver(base: Node, override: Node) -> bool:
    """Return whether an override changes the log driver, which makes the earlier options meaningless."""
    base_driver = scalar_text_at_key(base, "driver")
    override_driver = scalar_text_at_key(override, "driver")
    return bool(base_driver and override_driver and base_driver != override_driver)


class ServiceResourceFields(ComposeMapping):
    """The service-level keys for resource limits, GPUs, ulimits and logging."""

    gpus = key(_read_gpus, Resources(), nested_fields=GpuRequestFields, path_suffix="[]", empty=EmptyRule.COLLECTION)
    """`all`, or a list like `reservations.devices` whose kind defaults to `gpu`."""
    cpus = key(decimal(CPUS_MAX), None)
    """The same as `deploy.resources.limits.cpus`."""
    mem_limit = key(_read_memory_limit, None)
    """The same as `deploy.resources.limits.memory`."""
    pids_limit = key(_read_pids_limit, None)
    """The same as `deploy.resources.limits.pids`. -1 means unlimited."""
    mem_reservation = key(byte_size, None)
    """The same as `deploy.resources.reservations.memory`."""
    cpu_shares = key(integer(0, CPU_SHARES_MAX), 0)
    """Relative CPU weight under contention, usually 1024."""
    cpuset = key(_read_cpuset, "", empty=EmptyRule.OPTIONAL)
    """The node's CPUs that the task may use, such as 0-3 or 0,1."""
    shm_size_bytes = key(byte_size, 0, name="shm_size")
    """The size of /dev/shm, such as 128m."""
    oom_score_adj = key(integer(-1000, 1000), 0)
    """-1000 to 1000. When memory runs out, the kernel kills tasks with higher values first."""
    ulimits = key(
        _read_ulimits,
        (),
        normalize=_normalize_ulimits,
        nested_fields=UlimitFields,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """Resource limits by name, such as `nofile`: a number or a mapping. -1 means unlimited."""
    logging = key(
        LoggingFields.read, Logging(), nullable=True, replace_if=_changes_log_driver, empty=EmptyRule.COLLECTION
    )
    """With any driver, logs stay on the task's node and are read with `swarmlet logs`."""
    cpu_quota = unsupported_key("write `cpus`: the quota divided by the period")
    cpu_period = unsupported_key("write `cpus`: the quota divided by the period")
    cpu_rt_period = unsupported_key("remove it, tasks have no real-time budget")
    cpu_rt_runtime = unsupported_key("remove it, tasks have no real-time budget")
    cgroup_parent = unsupported_key("remove it and write `deploy.resources.limits`")
    cpu_count = ignored_key("has no effect on Linux, write `cpus`")
    cpu_percent = ignored_key("has no effect on Linux, write `cpus`")
    mem_swappiness = ignored_key("has no effect, a task may swap up to its memory limit")
    memswap_limit = ignored_key("has no effect, swapping is configured on the node")
    oom_kill_disable = ignored_key("has no effect, a task beyond its memory limit is killed and restarted")
    blkio_config = ignored_key(
        "has no effect, block I/O limits are not supported (yet)",
        ".weight .weight_device .weight_device[].path .weight_device[].weight "
        ".device_read_bps .device_read_bps[].path .device_read_bps[].rate "
        ".device_read_iops .device_read_iops[].path .device_read_iops[].rate "
        ".device_write_bps .device_write_bps[].path .device_write_bps[].rate "
        ".device_write_iops .device_write_iops[].path .device_write_iops[].rate",
    )

    def limits_and_reservations(self, deploy: DeployResourceFields) -> tuple[Resources, Resources]:
        """Return (limits, reservations), combining the service-level keys with `deploy.resources`."""
        limits = deploy.limits
        reservations = deploy.reservations
        devices = self._reserved_devices(reservations)

        # In `deploy.resources`, 0 means not set, so it cannot conflict with a service-level key.
        keys = ServiceResourceFields
        cpus = self.reconcile_with_deploy_key(keys.cpus, limits.cpus or None, "resources.limits.cpus")
        memory_bytes = self.reconcile_with_deploy_key(keys.mem_limit, limits.memory or None, "resources.limits.memory")
        pids = self.reconcile_with_deploy_key(keys.pids_limit, limits.pids or None, "resources.limits.pids")
        merged_limits = Resources(cpus=cpus or 0.0, memory_bytes=memory_bytes or 0, pids=pids or 0)

        reserved_bytes = self.reconcile_with_deploy_key(
            keys.mem_reservation, reservations.memory or None, "resources.reservations.memory"
        )
        merged_reservations = Resources(
            cpus=reservations.cpus,
            memory_bytes=reserved_bytes or 0,
            devices=devices.devices,
            device_ids=devices.device_ids,
        )

        # A limit of 0 means that none is set.
        for resource, exceeds_limit in (
            ("cpus", 0 < merged_limits.cpus < merged_reservations.cpus),
            ("memory", 0 < merged_limits.memory_bytes < merged_reservations.memory_bytes),
        ):
            if exceeds_limit:
                key_name = "deploy" if self.has_key("deploy") else "mem_reservation"
                self.report_error(key_name, f"reserves more {resource} than its limit allows, write at most the limit")
        return merged_limits, merged_reservations

    def _reserved_devices(self, deploy: ReservationFields) -> Resources:
        """Return the reserved devices. A kind in both `gpus` and `deploy` is an error, as it would count twice."""
        reserved = sum_resources((deploy.devices, deploy.generic_resources))
        if reserved.devices.keys() & self.gpus.devices.keys():
            self.report_error("gpus", "deploy.resources.reservations has devices of this kind too, remove one of them")
            return self.gpus
        return sum_resources((self.gpus, reserved))

    def reconcile_with_deploy_key(
        self, key: ComposeKey[T | None], deploy_value: T | None, deploy_path: str
    ) -> T | None:
        """Return the value of a service-level key or its `deploy` equivalent, recording an error if they differ."""
        service_value = self.value_of(key)
        if service_value is not None and deploy_value is not None and service_value != deploy_value:
            self.report_error(key.name, f"conflicts with deploy.{deploy_path}, remove one of the two")
        return deploy_value if service_value is None else service_value
