"""Selects the values of a task that the redactor hides from text that the task or the engine has written. Pure.

A task's status is gossiped to every node, logged, and shown to viewers. It is built only from the events of the task's
state machine, so `redact_event` covers all those outputs. Crash records and logs use the same `TaskOutputFilter`.

A variable's value becomes `${NAME}`, and a secret becomes `${secret}`. A secret that is printed in an encoding which
the redactor does not know stays visible. For that reason a status never quotes a probe's output.
"""

import re
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from swarmlet.model.encrypted_fields import get_field_ciphertexts
from swarmlet.model.evidence import TEXT_CHARS_MAX
from swarmlet.model.objects import Task
from swarmlet.model.redaction import SECRET_CHARS_MIN, Redactor, label_variables
from swarmlet.model.spec import CommandProbe, TaskTemplate
from swarmlet.node.runtime.interface import Container, ContainerEvent, ImageUnavailable
from swarmlet.node.tasks import events

VALUES_MAX = 500
"""The limit on values to redact. If a task has more, none of its output is quoted."""

_PASSWORD_OPTION = re.compile(r"(?:^|,)(?:pass|password2?|secret)=([^,]+)")
_ARGUMENT = re.compile(r"""[^\s"'`\\]+""")
"""Quotes and backslashes end an argument, because the engine escapes them in its errors."""
_QUOTED = re.compile(r'"(?:[^"\\]|\\.)*"?|`[^`]*`?')


class TaskOutputFilter:
    """A callable that replaces a task's secrets and environment values in text with placeholders."""

    def __init__(
        self, environment: Mapping[str, str], secrets: Iterable[bytes] | None, arguments: Iterable[str] = ()
    ) -> None:
        """`secrets` holds the contents of the task's secrets, or is None if some of them can no longer be read."""
        # Map each private text to the placeholder that replaces it.
        labels = {text: "${argument}" for text in arguments if len(text) >= SECRET_CHARS_MIN}
        labels |= label_variables(environment.items())
        labels |= label_variables(("secret", content.decode(errors="replace")) for content in secrets or ())
        self._redactor = Redactor(labels, placeholder="${secret}", values_max=VALUES_MAX)
        self.is_complete = secrets is not None and self._redactor.is_complete

    def __call__(self, text: str, *, is_lower_case: bool = False, chars_max: int = TEXT_CHARS_MAX) -> str:
        """Return the redacted start of a text, by default short enough for a status or a crash record."""
        return self._redactor.redact_start(text, chars_max, is_lower_case=is_lower_case)

    def redact_lines(self, text: str) -> str:
        """Redact text of any length, and keep its number of lines."""
        return self._redactor.redact(text)


def find_private_arguments(template: TaskTemplate) -> list[str]:
    """Return the private strings that the engine quotes in errors.

    These are the passwords of mounts, and arguments that ended up in a program's name. For example, the engine quotes
    all of `["mysql -pSECRET"]` when it finds no such program.
    """
    probes = (check.probe for check in (template.health_check, template.readiness) if check is not None)
    commands = [probe.argv for probe in probes if isinstance(probe, CommandProbe)]
    programs = [argv[0] for argv in (template.entrypoint or template.command, *commands) if argv]
    arguments = []
    for program in programs:
        for position, word in enumerate(_ARGUMENT.findall(program)):
            # The first word is the program's name, unless it assigns a variable.
            if position > 0 or "=" in word:
                arguments.append(word)

    passwords = []
    for mount in template.mounts:
        passwords += _PASSWORD_OPTION.findall(mount.driver_options.get("o", ""))
    return [*passwords, *arguments]


def redact_message(text: str, task: Task, template: TaskTemplate, secrets: Iterable[bytes] | None) -> str:
    """Redact text for a task's status. If the node lacks some of the values, all quotations are removed too.

    Args:
        template: The task's template, decrypted as far as possible.
    """
    # Values that also occur in public names are not redacted. If a password is 'postgres', replacing it in 'volume
    # shop_postgres' would garble the message and reveal the password.
    public_names = " ".join((task.service, template.image, *(mount.source for mount in template.mounts)))
    environment = {name: value for name, value in template.environment.items() if value not in public_names}
    redact = TaskOutputFilter(environment, secrets, find_private_arguments(template))
    # A value that this node lacks or cannot decrypt cannot be recognized, so then every quotation is removed.
    knows_all_values = redact.is_complete and not get_field_ciphertexts(template)
    return redact(text) if knows_all_values else _QUOTED.sub('"…"', redact(text))


def redact_event(event: events.Event, redact: Callable[[str], str]) -> events.Event:
    """Return the event with `redact` applied to all text that can become part of the task's status."""
    match event:
        case events.OperationFailed() if issubclass(event.kind, ImageUnavailable):
            return event  # a pull involves none of the task's values
        case events.OperationFailed() | events.ProbeFinished() if event.message:
            return replace(event, message=redact(event.message))
        case ContainerEvent() if event.exit_reason:
            return replace(event, exit_reason=redact(event.exit_reason))
        case events.ContainerListed(Container() as container) | events.ContainerInspected(Container() as container):
            if container.exit_reason:
                return replace(event, container=replace(container, exit_reason=redact(container.exit_reason)))
    return event
