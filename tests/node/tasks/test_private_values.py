"""Private values stay out of a task's status. Threat numbers: docs/concepts/threats.md."""

import pytest

from swarmlet.model.objects import Task
from swarmlet.model.observed import Health
from swarmlet.model.spec import CommandProbe, HealthCheck, Mount, MountKind
from swarmlet.node.runtime.interface import ContainerEvent, ContainerFailed, ContainerId, EventKind, ExecResult
from swarmlet.node.runtime.podman.exit_reasons import parse_exec_failure
from swarmlet.node.tasks.events import OperationFailed
from swarmlet.node.tasks.private_values import TaskOutputFilter, redact_event, redact_message
from tests.node.node_builders import a_task
from tests.node.runtime.fake_runtime import FakeRuntime
from tests.node.test_loop import T1, a_node

SHARE = Mount(kind=MountKind.VOLUME, source="s", target="/s", driver_options={"o": "username=u,password=hunter2"})


def a_task_with(**fields: object) -> Task:
    task = a_task()
    return task.model_copy(update={"template": task.template.model_copy(update=fields)})


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"environment": {"PASSWORD": "hunter2"}}, "invalid variable hunter2"),
        ({"environment": {"URL": "redis://:hunter2@db"}}, "wrong password hunter2"),
        ({"command": ('db --pass "hunter2"',)}, r'exec: "db --pass \"hunter2\"": not found'),
        ({"entrypoint": ("PASSWORD=hunter2 db",)}, "executable file `PASSWORD=hunter2 db` not found"),
        ({"mounts": (SHARE,)}, "mount -o username=u,password=hunter2 failed"),
        ({"command": ("(encrypted)",), "encrypted_command": "x"}, 'exec: "db --pass hunter2": not found'),
    ],
)
def test_t6_12_engine_errors_are_redacted(fields: dict[str, object], text: str) -> None:
    task = a_task_with(**fields)
    exited = ContainerEvent(kind=EventKind.EXITED, task=task.id, container_id=ContainerId("c"), exit_reason=text)

    for event in (OperationFailed(ContainerFailed, text), exited):
        assert "hunter2" not in repr(redact_event(event, lambda text: redact_message(text, task, task.template, ())))


@pytest.mark.parametrize(
    ("environment", "text"),
    [
        ({"PASSWORD": "hunter2/ &"}, "Post http://db/?password=hunter2%2F%20%26: refused"),
        ({"PASSWORD": "hunter2/ &"}, "Post http://db/?password=hunter2%2F+%26: refused"),
        ({"PASSWORD": 'hunter2"\\x'}, r'invalid value "hunter2\"\\x"'),
        ({"URL": "redis://:hunter2%40x@db"}, "wrong password hunter2@x"),
        ({"PASSWORD": "hunter2&<é"}, r'{"go":"hunter2\u0026\u003cé"}'),
        ({"PASSWORD": "hunter2/é"}, r'{"python": "hunter2/\u00e9"}'),
        ({"PASSWORD": "hunter2/é"}, r'{"php":"hunter2\/\u00e9"}'),
    ],
)
def test_t6_12_escaped_secrets_are_redacted(environment: dict[str, str], text: str) -> None:
    task = a_task_with(environment=environment)

    assert "hunter2" not in redact_message(text, task, task.template, ())


def test_a_line_loses_its_colours_only_if_they_split_a_secret() -> None:
    redactor = TaskOutputFilter({}, [b"1234-hunter2"])

    redacted = redactor.redact_lines("\x1b[32mup\x1b[0m\nusing \x1b[1;36m1234\x1b[0m-hunter2\n")

    assert redacted == "\x1b[32mup\x1b[0m\nusing ${secret}\n"


def test_t6_12_an_exit_reason_names_only_the_program() -> None:
    assert parse_exec_failure("exec db --pass hunter2: no such file or directory") == (
        127,
        "db … does not exist in its image, or names an interpreter that does not (no such file or directory)",
    )


def test_a_password_that_is_also_a_public_name_is_not_pointed_out() -> None:
    task = a_task_with(image="postgres:16", environment={"PASSWORD": "postgres"})

    assert redact_message("postgres is missing", task, task.template, ()) == "postgres is missing"


async def test_t6_12_published_statuses_hold_no_secrets_or_terminal_codes() -> None:
    def refuse(_task: object, _argv: object) -> ExecResult:
        raise ContainerFailed("can't reach \x1b]0;title\x07db://u:hunter2@db")

    runtime = FakeRuntime(node_id=a_task().node)
    runtime.exec_handler = refuse
    check = HealthCheck(probe=CommandProbe(argv=("check",)), interval_s=0.02, retries=1, start_interval_s=0.01)
    async with a_node(runtime) as node:
        node.loop.set_desired_tasks([a_task_with(health_check=check, environment={"PASSWORD": "hunter2"})])
        await node.until(lambda: T1 in node.loop.statuses() and node.status().health is Health.UNHEALTHY)

    messages = " ".join(status.message for _, status in node.published if status)
    assert "can't reach db://u:${PASSWORD}@db" in messages and "hunter2" not in messages


@pytest.mark.parametrize(
    ("name", "value", "is_shown"),
    [
        ("SITE", "shop.example.org", True),
        ("PUBLIC_URL", "https://shop.example.org:8443/", True),
        ("ALLOWED_HOSTS", "shop.example.org,www.example.org", True),
        ("DATABASE_URL", "postgres://app:hunter22@db.example.org", False),
        ("WEBHOOK_URL", "https://hooks.example.org/T0/b1", False),
        ("TRACKER_URL", "https://0123456789abcdef0123456789abcdef.example.org", False),
        ("SECRET_HOST", "hidden.example.org", False),
        ("DB_PW", "correct.horse", False),
    ],
)
def test_a_host_name_stays_visible_unless_it_could_hold_a_credential(name: str, value: str, is_shown: bool) -> None:
    line = f"bad coupon for {value}"

    assert (TaskOutputFilter({name: value}, []).redact_lines(line) == line) is is_shown
