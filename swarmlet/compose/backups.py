"""Declare the keys of a volume's `x-swarmlet.backup` section; `key(parser, default)` declares one Compose key."""

from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import ConvertibleMapping, key
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.scalars import (
    boolean,
    check_pattern,
    duration,
    expect_sequence,
    integer,
    one_of,
    string,
)
from swarmlet.compose.service.extension import read_schedule, read_time_zone
from swarmlet.compose.yaml_nodes import Mapping, Node, Scalar, is_null
from swarmlet.model.backups import (
    EXCLUSION_PATTERN,
    EXCLUSIONS_MAX,
    HOOK_CHARACTERS_MAX,
    KEPT_MAX,
    REPOSITORY_NAME_PATTERN,
    STACK_SETTINGS,
    BackupMethod,
    BackupPolicy,
    RestoreTestMode,
    Retention,
)

_DEFAULT_POLICY = BackupPolicy(is_hourly=True)
_DEFAULT_RETENTION = Retention()


class DeclaredPolicy(NamedTuple):
    """The backup policy of one top-level volume."""

    volume: str
    node: Node
    """The volume's declaration."""
    policy: BackupPolicy


def _read_repository_name(node: Node) -> str:
    remedy = "is not a repository's name, write one that 'swarmlet backup repository ls' shows"
    check_pattern(node, string(node), REPOSITORY_NAME_PATTERN, remedy)
    return string(node)


def _read_hook_command(node: Node) -> str:
    if len(string(node)) > HOOK_CHARACTERS_MAX:
        raise compose_error_at(node, f"is longer than {HOOK_CHARACTERS_MAX} characters: put it in a script")
    if not string(node).strip():
        raise compose_error_at(node, "is empty, write a shell command")
    return string(node)


def _read_exclusions(node: Node) -> tuple[str, ...]:
    items = expect_sequence(node).items
    if len(items) > EXCLUSIONS_MAX:
        raise compose_error_at(node, f"has more than {EXCLUSIONS_MAX} patterns: use '*' to combine some")
    problem = "is not a valid pattern, write a name like *.log or a path like /cache/thumbnails"
    patterns = []
    for item in items:
        pattern = string(item).rstrip("/")
        patterns.append(check_pattern(item, pattern, EXCLUSION_PATTERN, problem))
    return tuple(patterns)


class RetentionFields(ConvertibleMapping[Retention]):
    """The keys that say which backups to keep."""

    model = Retention
    last = key(integer(1, KEPT_MAX), _DEFAULT_RETENTION.last)
    """Keep this many of the newest backups. Default: 3."""
    daily = key(integer(0, KEPT_MAX), _DEFAULT_RETENTION.daily)
    """Also keep the newest backup of this many days. Default: 7."""
    weekly = key(integer(0, KEPT_MAX), _DEFAULT_RETENTION.weekly)
    """Also keep the newest backup of this many weeks. Default: 4."""
    monthly = key(integer(0, KEPT_MAX), _DEFAULT_RETENTION.monthly)
    """Also keep the newest backup of this many months. Default: 6."""


class BackupFields(ConvertibleMapping[BackupPolicy]):
    """The keys of a volume's backup policy."""

    schedule = key(read_schedule, _DEFAULT_POLICY.schedule)
    """A cron expression, as for jobs. Default: "@daily", with an interim backup every hour."""
    time_zone = key(read_time_zone, _DEFAULT_POLICY.time_zone)
    """The schedule's time zone. Default: UTC."""
    repository = key(_read_repository_name, _DEFAULT_POLICY.repository)
    """The repository to use. Default: `default`."""
    method = key(one_of(*BackupMethod), _DEFAULT_POLICY.method)
    """`auto` (the default), `files`, `postgres`, `mysql` or `hook`."""
    service = key(string, "")
    """The service in whose container a dump runs, if several write to the volume."""
    dump = key(_read_hook_command, "")
    """For `hook`: a shell command that writes a consistent dump to standard output."""
    load = key(_read_hook_command, "")
    """For `hook`: a shell command that waits for the server, and loads a dump from standard input."""
    exclusions = key(_read_exclusions, (), name="exclude", empty=EmptyRule.COLLECTION)
    """Files and directories to leave out. A name matches anywhere, a path from the volume's root. `*` is a wildcard."""
    keep = key(RetentionFields.read, _DEFAULT_POLICY.keep, empty=EmptyRule.COLLECTION)
    """The backups to keep. All others are deleted after a successful backup."""
    test = key(one_of(*RestoreTestMode), _DEFAULT_POLICY.test)
    """What a test restore does: `start` the services on the restored data (the default), only compare the `files`, or
    `none`.
    """
    test_interval_s = key(duration, _DEFAULT_POLICY.test_interval_s, name="test_interval")
    """How often a new backup is restored as a test. Default: each daily one, or 168h with a `schedule`."""

    def to_value(self) -> BackupPolicy:
        """Build the policy."""
        is_hourly = not self.has_key("schedule")
        # With a `schedule`, the model's default applies anyway, and the policy stays as earlier releases stored it.
        has_test_interval = is_hourly and self.has_key("test_interval")
        return self.build_model(BackupPolicy, is_hourly=is_hourly, has_test_interval=has_test_interval)

    def check(self) -> None:
        """Require both commands for a hook, and reject them for other methods."""
        # `report_error` does nothing if the key that it names is absent.
        if BackupMethod(self.method).is_dump:
            self.report_error("exclude", "does not apply to a dump, write 'method: files' or remove this")
        if self.method != BackupMethod.HOOK:
            for name in ("dump", "load"):
                self.report_error(name, "only applies to a hook, write 'method: hook' or remove this")
        elif not all(self.has_key(name) for name in ("dump", "load")):
            self.report_error("method", "a hook needs the commands 'dump' and 'load', write both")


def read_backup(node: Node, context: ParseContext) -> BackupPolicy | bool:
    """Parse a volume's `backup` key: a policy, `true` for the default one, or `false`."""
    if isinstance(node, Scalar) and not is_null(node):
        return _DEFAULT_POLICY if boolean(node, context) else False
    return BackupFields.read(node, context)


def check_stack_settings(declared_policies: Iterable[DeclaredPolicy], context: ParseContext) -> None:
    """Report each setting of the whole stack's backups for which two volumes write different values."""
    first_by_setting: dict[str, DeclaredPolicy] = {}
    for declared in declared_policies:
        for setting, compose_key in STACK_SETTINGS.items():
            node = _find_node(declared.node, "x-swarmlet", "backup", compose_key)
            if node is None:
                continue
            first = first_by_setting.setdefault(setting, declared)
            if getattr(first.policy, setting) != getattr(declared.policy, setting):
                cause = f"differs from that of volume {first.volume}, but a stack's volumes are backed up together"
                context.report_error(node, f"{cause}: write it under only one of them")


def _find_node(node: Node, *path: str) -> Node | None:
    """Return the value at a path of keys, or None if it is absent or null."""
    for name in path:
        entries = node.entries if isinstance(node, Mapping) else ()
        values = [entry.value for entry in entries if entry.key == name]
        if not values:
            return None
        node = values[0]
    return None if is_null(node) else node
