"""The keys of a volume's backup policy."""

import pytest

from swarmlet.features.backup_records.schedules import merge_policies
from swarmlet.model.backups import BackupMethod, BackupPolicy, Retention
from swarmlet.model.volumes import VolumeOptions
from tests.compose.compose_builders import a_file, parse, parse_error


def a_file_with(backup: str, keys: str = "") -> str:
    return a_file("volumes: [data:/data]", f"volumes: {{data: {{{keys}x-swarmlet: {{backup: {backup}}}}}}}")


def policy(backup: str) -> BackupPolicy | None:
    return parse(a_file_with(backup)).spec.services["web"].volume_options["shop_data"].backup


def test_a_policy_is_read_with_its_defaults() -> None:
    assert policy("{}") == policy("true") == BackupPolicy(is_hourly=True)
    assert policy("{schedule: '@daily'}") == BackupPolicy()
    assert policy("{exclude: ['*.log', /.cache/]}") == BackupPolicy(is_hourly=True, exclusions=("*.log", "/.cache"))
    assert policy("{schedule: '@hourly', method: mysql, keep: {last: 24}, test_interval: 24h}") == BackupPolicy(
        schedule="@hourly", method=BackupMethod.MYSQL, keep=Retention(last=24), test_interval_s=86_400
    )


@pytest.mark.parametrize(
    ("backup", "keys", "message"),
    [
        ("{schedule: daily}", "", "not a valid schedule"),
        ("{method: postgres, exclude: [cache]}", "", "does not apply to a dump"),
        ("{exclude: ['cache/**']}", "", "not a valid pattern"),
        ("{exclude: [./cache]}", "", "not a valid pattern"),
        ("{exclude: [/a/..]}", "", "not a valid pattern"),
        (f"{{method: hook, load: cat, dump: {'x' * 5000}}}", "", "put it in a script"),
        ("{method: hook, dump: cat x}", "", "needs the commands"),
        ("{dump: cat x}", "", "only applies to a hook"),
        ("{repository: 's3:bucket'}", "", "not a repository's name"),
        ("{}", "driver_opts: {type: nfs, device: ':/a'}, ", "cannot be backed up"),
    ],
)
def test_a_policy_that_could_not_work_is_an_error(backup: str, keys: str, message: str) -> None:
    assert message in str(parse_error(a_file_with(backup, keys)))


def test_a_volume_can_be_left_out_of_its_group_s_backups() -> None:
    options = parse(a_file_with("false")).spec.services["web"].volume_options["shop_data"]

    assert (options.backup, options.is_left_out_of_backups) == (None, True)


def a_file_with_two(first: str, second: str) -> str:
    volumes = f"a: {{x-swarmlet: {{backup: {first}}}}}, b: {{x-swarmlet: {{backup: {second}}}}}"
    return f"services: {{web: {{image: app, volumes: [a:/a, b:/b]}}}}\nvolumes: {{{volumes}}}"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("{schedule: '@daily'}", "{schedule: '@yearly'}"),
        ("{repository: nas}", "{repository: usb}"),
        ("{keep: {last: 1}}", "{keep: {daily: 1}}"),
    ],
)
def test_volumes_may_not_disagree_on_a_setting_of_the_stack(first: str, second: str) -> None:
    assert "differs from that of volume a" in str(parse_error(a_file_with_two(first, second)))


def test_volumes_may_repeat_or_omit_a_setting_of_the_stack() -> None:
    parsed = parse(a_file_with_two("{repository: nas, schedule: '@hourly'}", "{repository: nas, exclude: [tmp]}"))

    assert not parsed.errors


@pytest.mark.parametrize(
    ("backup", "days"),
    [("{}", 0.5), ("{test_interval: 168h}", 7), ("{test_interval: 48h}", 2), ("{schedule: '@daily'}", 7)],
)
def test_written_test_interval_replaces_the_daily_test(backup: str, days: float) -> None:
    merged = merge_policies([VolumeOptions(backup=policy(backup))])

    assert merged.test_interval_s == days * 86_400
