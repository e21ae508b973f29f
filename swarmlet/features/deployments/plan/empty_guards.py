"""Hold a deploy that gives a service an empty password or key, as a copy of `.env.example` does.

Optional variables are empty there too, so the use of a value decides. It guards a service if it is a secret, the
password of a URL, or a variable or option that the template installer would fill. A credential for another party
guards nothing. An empty value that the Compose file provides for (`""`, `${NAME:-}`) is meant, and so is one that the
service already runs with. Keys of swarmlet's own refuse empty values (`compose.empty_values`).
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.model import template_passwords as passwords
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import ServiceSpec, TaskTemplate

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack


def find_empty_guards(
    parsed: "ParsedStack", request: DeployRequest, find_present: Callable[[ServiceId], ServiceSpec | None]
) -> Iterator[Risk]:
    """Yield a risk for each service that newly gets an empty password. `find_present` returns a decrypted spec."""
    for name, spec in parsed.services.items():
        template = spec.template
        variables = set(_list_guarding_variables(parsed, name, template))
        has_blank = any(use.is_plain and use.service == name for use in parsed.variable_use.absent)
        places = set(_list_empty_places(template)) if has_blank else set()
        secrets = set(_list_empty_secrets(parsed, request, template))
        if not (variables or places or secrets):
            continue

        id_ = service_id(StackName(parsed.name), name)
        if present := find_present(id_):
            variables -= {key for key, value in present.template.environment.items() if not value}
            places -= set(_list_empty_places(present.template))
            # A secret that loses its value is refused (`lost_values`).
            secrets -= {file.source for file in present.template.files}
        if guards := [*sorted(variables), *sorted(places), *(f"secret {secret}" for secret in sorted(secrets))]:
            text = (
                f"{name} would start with an EMPTY {format_name_list(guards)}, so it may let anyone in. Fill in the "
                "empty variables, as in .env, and deploy again"
            )
            yield Risk(kind=RiskKind.OPENS_ACCESS, subject=id_, text=text)


def _list_guarding_variables(parsed: "ParsedStack", name: str, template: TaskTemplate) -> Iterator[str]:
    """Yield the empty variables of a service's environment that guard it, unless its file provides for that."""
    program = _name_program(template)
    references = [use for use in parsed.variable_use.absent if use.service == name]
    env_files = [use for use in parsed.variable_use.env_files if use.service == name]
    for key, value in template.environment.items():
        if value:
            continue
        source_names = [use.name for use in references if use.is_plain and use.key == key]
        is_passed_on = any(use.name == key and not use.key for use in references)
        if source_names or is_passed_on or any(key not in use.inline_names for use in env_files):
            is_guard = any(_guards(candidate, program) for candidate in (key, *source_names))
            if is_guard and (_guards(key, program) or passwords.is_own(key, program)):
                yield key


def _list_empty_places(template: TaskTemplate) -> Iterator[str]:
    """Yield the options and URLs that lack their password."""
    program = _name_program(template)
    # An empty argument is lost when a command is split, which leaves its option before the next one.
    command = "\x1f".join([*(template.entrypoint or ()), *(template.command or ()), ""]).replace("\x1f-", "\x1f\x1f-")
    for occurrence in passwords.find_in_text(command, is_command=True):
        if occurrence.start == occurrence.end and passwords.is_own(occurrence.name, program):
            yield occurrence.name
    for key, value in {**template.environment, "its command": command}.items():
        if passwords.EMPTY_IN_URL.search(value) and passwords.is_own(key, program):
            yield f"password in {key}"


def _list_empty_secrets(parsed: "ParsedStack", request: DeployRequest, template: TaskTemplate) -> Iterator[str]:
    for file in template.files:
        source = parsed.content_sources.get(file.secret_id) if file.secret else None
        if source is None or not source.variable:
            continue
        # The client sends only whether a secret's variable has a value.
        is_empty = request.indirect_variables.get(source.variable) is False
        is_empty |= request.variables.get(source.variable) == ""
        if is_empty and passwords.is_own(f"{file.target} {source.variable}", _name_program(template)):
            yield file.source


def _guards(name: str, program: str) -> bool:
    return passwords.is_own_password(name, program) or passwords.is_own_token(name, program)


def _name_program(template: TaskTemplate) -> str:
    return template.image.rpartition("/")[2].lower()
