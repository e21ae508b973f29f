"""Refuses a deploy that would silently go without a variable.

A deploy from another computer, Git or CI lacks the `.env` and the shell of the previous one. A default, an empty string
or the application's own default would then take the place of a password, a version or a loopback address. So:

- A variable that had a value keeps one, whatever the syntax that refers to it. An empty string is not a value, because
  that is what a copy of `.env.example` and a CI system's missing secret give.
- An unset variable without a default is not taken as empty, unless the current deployment already runs like that.

A user lifts either rule for one deploy with a waiver (`StackVariables.waivers`). No message contains a value.
"""

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.stored_variables import outline_deployed_env_file
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.encryption.sources import load_current_source
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.encryption.variables import (
    build_names_record,
    decrypt_variables,
    list_unset_names,
    list_waived_names,
)

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.parse_context import AbsentVariable

RULE = "unset-variables"
NAMES_SHOWN_MAX = 50
_COMMENT_LINE = re.compile(r"(?m)^[ \t]*#.*")
_PLAIN_REFERENCE = re.compile(r"\$\$|\$(\w+)|\$\{(\w+)\}")


def require_variables(state: ClusterState, vault: Vault, request: DeployRequest, parsed: "ParsedStack") -> None:
    """Raise `AdmissionError` if the files would lose the value of a variable, or take an unset one as empty."""
    use = parsed.variable_use
    if not use.absent and not use.env_files and all(request.indirect_variables.values()):
        return
    stack = StackName(parsed.name)
    comparison = _Comparison(state, vault, request, parsed)
    waived_names = list_waived_names(state, stack)
    lost_names = comparison.find_lost_names() - waived_names
    blanks = [blank for blank in comparison.find_new_blanks() if blank.name not in lost_names | waived_names]

    refusals = []
    if lost_names:
        refusals.append(_refuse_loss(stack, sorted(lost_names)))
    if blanks:
        refusals.append(_refuse_blanks(stack, blanks))
    if refusals:
        raise AdmissionError(*refusals)


def remember_variables(state: ClusterState, stack: StackName, request: DeployRequest) -> Transaction:
    """Return the transaction that records which variables have a value, for a source that is too large to store."""
    indirect_names = {name for name, has_value in request.indirect_variables.items() if has_value}
    return build_names_record(state, stack, _list_names_with_values(request.variables) | indirect_names)


def strip_comments(text: str) -> str:
    """Return a Compose file or an env file without the lines that are only a comment."""
    return _COMMENT_LINE.sub("", text)


def join_arguments(arguments: list[str]) -> str:
    """Return the arguments of a command in a message, as far as it shows them."""
    return " ".join(arguments[:NAMES_SHOWN_MAX])


class _Comparison:
    """The variables of a request, and those of the stack's current deployment."""

    def __init__(self, state: ClusterState, vault: Vault, request: DeployRequest, parsed: "ParsedStack") -> None:
        self._state = state
        self._vault = vault
        self._request = request
        self._parsed = parsed
        self._stack = StackName(parsed.name)
        current = state.current_deployment(self._stack)
        self._current = current.value if current else None
        self._source = load_current_source(state, vault, self._stack)
        self._stored = decrypt_variables(state, vault, self._stack)
        self._values = self._stored | request.variables
        # A source omits the stored variables. Of those that were unset since, only the names are known.
        self._names_with_earlier_value = {
            *self._source.supplied_names,
            *_list_names_with_values(self._stored),
            *list_unset_names(state, self._stack),
        }

    def find_lost_names(self) -> set[str]:
        """Return the variables that had a value, and whose absence changes the result."""
        indirect_variables = self._request.indirect_variables
        absent_names = {name for name, has_value in indirect_variables.items() if not has_value}
        for variable in self._parsed.variable_use.absent:
            # Nothing changes if the default is the earlier value, as after it was moved into the Compose file.
            if not variable.default or variable.default != self._source.variables.get(variable.name):
                absent_names.add(variable.name)

        # A value may exist in another scope than that of a reference, such as further down in `.env`.
        absent_names -= _list_names_with_values(self._request.variables)
        absent_names -= {name for name, has_value in indirect_variables.items() if has_value}
        lost_names = absent_names & self._names_with_earlier_value
        return lost_names.union(self._find_env_file_losses(absent_names))

    def find_new_blanks(self) -> list["AbsentVariable"]:
        """Return the unset references without a default, except for those that the running services have too."""
        blanks = self._parsed.variable_use.blanks
        if not blanks or self._current is None:
            return blanks
        earlier_names = set[str]()
        for text in self._source.files.values():
            for bare_name, braced_name in _PLAIN_REFERENCE.findall(strip_comments(text)):
                earlier_names.add(bare_name or braced_name)
        running_services = {"", *self._current.services}
        return [blank for blank in blanks if blank.name not in earlier_names or blank.service not in running_services]

    def _find_env_file_losses(self, absent_names: set[str]) -> Iterator[str]:
        """Yield the variables to which an env file has given a value, and that the stack no longer gets."""
        # A line that is missing from the file which was deployed before was deleted on purpose. Any other file of that
        # name is a copy, which may be incomplete.
        is_same_directory = self._request.folder == self._source.project.folder
        losses_by_path: dict[str, set[str]] = {}
        for use in self._parsed.variable_use.env_files:
            if use.path not in losses_by_path:
                losses_by_path[use.path] = self._compare_env_file(use.path, is_same_directory and bool(use.service))
            names = losses_by_path[use.path] - use.inline_names
            if not use.service:
                yield from names & absent_names
            elif names and use.service in self._parsed.services:
                earlier_names = _list_names_with_values(self._load_environment(use.service))
                environment = self._parsed.services[use.service].template.environment
                yield from (names & earlier_names) - _list_names_with_values(environment)

    def _compare_env_file(self, path: str, allows_deleted_lines: bool) -> set[str]:
        """Return the variables to which an env file may no longer give the value that it gave."""
        from swarmlet.compose.tree.env_file import outline_env_file

        earlier_lines = outline_deployed_env_file(self._source, path)
        lines = outline_env_file(self._request.files.get(path, ""))
        # A list of bare names, which stands in for a missing `.env`, is no edit of that file.
        is_edit = allows_deleted_lines and any(lines.values())
        names = set()
        for name in earlier_lines:
            is_deleted_on_purpose = is_edit and bool(earlier_lines[name]) and name not in lines
            is_kept = lines.get(name) or (name in lines and lines[name] is None and self._values.get(name))
            if earlier_lines[name] is not False and not is_deleted_on_purpose and not is_kept:
                names.add(name)
        return names

    def _load_environment(self, service: str) -> Mapping[str, str]:
        """Return the environment that a service has now, which is empty for a new service."""
        service_id = ServiceId(f"{self._stack}.{service}")
        stored = self._state.services.get(service_id)
        if stored is None:
            return {}
        return decrypt_spec(self._state, self._vault, service_id, stored.value.spec).template.environment


def _list_names_with_values(variables: Mapping[str, str]) -> set[str]:
    return {name for name, value in variables.items() if value}


def _refuse_loss(stack: StackName, names: list[str]) -> AdmissionRefusal:
    message = (
        f"stack {stack} would lose the values of {format_name_list(names, NAMES_SHOWN_MAX)}, which its files use but "
        f"which are now unset or empty. Set them again, as with 'swarmlet env set --stack {stack} --file .env'. "
        f"To go without them, run 'swarmlet env unset --stack {stack} --use-default {join_arguments(names)}'."
    )
    return AdmissionRefusal(RULE, STACKS + stack, message)


def _refuse_blanks(stack: StackName, blanks: list["AbsentVariable"]) -> AdmissionRefusal:
    names = list(dict.fromkeys(blank.name for blank in blanks))
    assignments = join_arguments([f"{name}=" for name in names])
    message = (
        f"stack {stack} needs a value for {format_name_list(names, NAMES_SHOWN_MAX)}, which its files use without a "
        f"default. Set each in .env or with 'swarmlet env set --stack {stack} {assignments}', where nothing after the "
        "= means empty. Write $$ for a dollar sign."
    )
    place = blanks[0].place
    return AdmissionRefusal(RULE, STACKS + stack, message).with_position(place.filename, place.line, place.column)
