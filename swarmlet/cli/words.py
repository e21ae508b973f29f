"""What people mean by a word on the command line: a stack, service, replica or task; a duration, a moment."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime

from pydantic import ValidationError

from swarmlet.api.client import ApiClient, ApiError
from swarmlet.api.client.calls import ModelT
from swarmlet.api.schema.services import TaskView
from swarmlet.errors import Failed, SwarmletError
from swarmlet.model.quantities import BadQuantity
from swarmlet.model.quantities import duration_s as parse_duration

TASK_ID = re.compile(r"[0-9a-f]{12}")
NUMBERED = re.compile(r"(?P<service>[^.]+\..+)\.(?P<number>[0-9]+)")
OPTIONS = {
    "cap_add": "--cap-add", "client_id": "--client-id", "csr": "--csr", "duration_s": "--for (seconds)",
    "labels": "--label", "overlap_s": "--overlap (seconds)", "password": "--password-file", "rights": "--allow",
    "scopes": "--scope", "sender": "--from", "stacks": "--stack", "to": "--to", "ttl_s": "--ttl (seconds)",
    "user": "--user", "uses": "--uses",
}  # fmt: skip
"""By the fields of requests that they fill."""
FORMS = {
    "issuer": "write a URL that begins with https://",
    "name": "write lower-case letters, digits and '-'",
    "stacks": "write one name or pattern, like 'shop-*', and repeat the option for more",
}
"""Said in the place of a field's regular expression."""


def no_such_tasks(target: str) -> Failed:
    told = f"no task of '{target}' is known; see 'swarmlet service ls' and 'swarmlet ps --all'"
    return Failed("NoSuchTasks", told)


def some_tasks(client: ApiClient, target: str) -> list[TaskView]:
    """Raises `Failed` where the target names none."""
    tasks = tasks_of(client, target)
    if not tasks:
        raise no_such_tasks(target)
    return tasks


def the_task(client: ApiClient, target: str) -> TaskView:
    """Raises `Failed` unless the target names just one."""
    tasks = some_tasks(client, target)
    if len(tasks) > 1:
        told = f"'{target}' has {len(tasks)} tasks: name one, such as {tasks[0].service}.{tasks[0].slot}"
        raise Failed("SeveralTasks", f"{told} or {tasks[0].id}")
    return tasks[0]


def tasks_of(
    client: ApiClient, target: str | None, *, node: str | None = None, everything: bool = False, latest: bool = False
) -> list[TaskView]:
    """Those that are to run; `everything`: also those that were told to stop. Written as `swarmlet ps` shows them:
    STACK, STACK.SERVICE, STACK.SERVICE.NUMBER or a task's id; None means all. `latest`: see `ApiClient.latest`."""
    tasks = (client.latest if latest else client).tasks

    def listed(stack: str | None, service: str | None) -> list[TaskView]:
        return list(tasks.list(stack=stack, service=service, node=node, stopped=everything))

    if target is not None and TASK_ID.fullmatch(target):
        try:
            return [tasks.get(target)]
        except ApiError as unknown:
            with suppress(ApiError):  # a stack may have such a name, too
                return listed(target, None)
            raise unknown from None
    if target is None or "." not in target:
        return listed(target, None)
    if (numbered := NUMBERED.fullmatch(target)) is not None:
        # A service's own name may end in a number, too: then this one is unknown.
        with suppress(ApiError):
            found = [task for task in listed(None, numbered["service"]) if str(task.slot) == numbered["number"]]
            if not found:
                raise no_such_tasks(target)
            return found
    return listed(None, target)


class BadWord(SwarmletError):
    def __init__(self, word: str, examples: str) -> None:
        super().__init__(f"'{word}' is not understood: write {examples}")


def duration_s(word: str) -> float:
    """A number alone is seconds. Unlike in Compose files there are days, too."""
    try:
        if re.fullmatch(r"[0-9]{1,4}d", word):
            return parse_duration(f"{int(word[:-1]) * 24}h")
        return parse_duration(f"{word}s" if word[-1:].isdecimal() else word)
    except BadQuantity as error:
        raise BadWord(word, "a duration like 90s, 5m or 1h, of 365d at most") from error


def moment(word: str, now: float) -> float:
    """Wall time: so long ago, or a date with a time; in this host's time zone where it names none."""
    with suppress(ValueError):
        return datetime.fromisoformat(word).timestamp()
    try:
        return now - duration_s(word)
    except BadWord as error:
        raise BadWord(word, "how long ago, like 90s, 5m or 1h, or a time like 2026-01-31T12:00") from error


@contextmanager
def checked_options() -> Iterator[None]:
    """Around the making of a request. Raises `Failed` with the option that is wrong, but not with its value."""
    try:
        yield
    except ValidationError as error:
        fault = error.errors()[0]
        path = [each for each in fault["loc"] if isinstance(each, str)]
        field = next((each for each in path if each in OPTIONS), path[-1] if path else "")
        why = fault["msg"].removeprefix("Value error, ").replace("Input should be", "it must be")
        if fault["type"] == "string_pattern_mismatch":
            why = FORMS.get(field, "it is malformed")
        raise Failed("BadOption", f"{OPTIONS.get(field, field)}: {why}" if field else why) from None


def checked_request(kind: type[ModelT], **fields: object) -> ModelT:
    """An option that is None keeps the request's default. Raises `Failed`."""
    with checked_options():
        return kind(**{name: value for name, value in fields.items() if value is not None})
