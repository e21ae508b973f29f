"""Lets a stack's stored variables stand in for a missing `.env`, and records which values a deployment has used.

- Only a request without a `.env` gets the stand-in, and only stored variables are in it.
- A source never has the stand-in, so that an edit gets the variables that are stored by then.
- An edit builds nothing, so its record keeps the earlier values of the variables that builds read. It is refused if the
  stack would then run with both values of such a variable.
- A stack that runs without its optional `.env` although it has variables stays like that until one of them changes,
  because an unchanged deploy must replace no task.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.ids import StackName
from swarmlet.model.images import NO_BUILD_DIGEST
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_name_list
from swarmlet.model.stack_variables import (
    BOOKKEEPING_VARIABLES,
    DEPLOYED_VARIABLES_LEVEL,
    STACK_VARIABLES,
    DeployedVariables,
    digest_variable,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.encryption.sources import StackSource, load_current_source

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.parse_context import ComposeWarning, EnvFileUse

RULE = "unbuilt-variables"
_MENTION = re.compile(r"(?m)^[^#\n]*(?<![\w-])\.env(?![\w.-])")


class StoredVariables:
    """The part that a stack's stored variables have in one request."""

    def __init__(
        self, state: ClusterState, vault: Vault, stack: StackName, request: DeployRequest, values: Mapping[str, str]
    ) -> None:
        """`values` are the stored variables."""
        # Imported here, because an agent that never parses a Compose file need not load the parser.
        from swarmlet.compose import stored_env_file

        self._state = state
        self._stack = stack
        self._values = values
        self._is_edit = bool(request.edits)
        self._source = load_current_source(state, vault, stack)
        self._digests = {
            name: digest_variable(name, request.variables.get(name, value)) for name, value in values.items()
        }
        self._sent_paths = {path for path, text in request.files.items() if text.startswith(stored_env_file.HEADER)}
        self.own_files = {path: text for path, text in request.files.items() if path not in self._sent_paths}
        """The request's files, without the stand-in that the CLI has made for its own parser."""
        self._has_env_file = any(map(stored_env_file.is_project_env_file, self.own_files))

        earlier_names = self._list_earlier_names()
        self._names = sorted(name for name in values if name not in BOOKKEEPING_VARIABLES or name in earlier_names)
        self.stand_ins: dict[str, str] = {}
        """The files to add for the parser, by path."""
        if self._names and not self._has_env_file:
            paths = (*stored_env_file.SPELLINGS, *self._sent_paths)
            self.stand_ins = dict.fromkeys(paths, stored_env_file.format_stand_in(self._names))

    def must_withhold(self, parsed: "ParsedStack") -> bool:
        """Return whether files that were parsed with the stand-in must be deployed without it."""
        uses = self._list_uses(parsed)
        if not self.stand_ins or self._sent_paths or not uses or any(use.is_required for use in uses):
            return False
        if self._state.active_feature_level < DEPLOYED_VARIABLES_LEVEL:
            return True  # nothing would record that the services have got it
        deployed = self._source.project.stored_variables
        if deployed is not None:
            return deployed.lacks_env_file and not deployed.env_file_names and deployed.digests == self._digests

        current = self._state.current_deployment(self._stack)
        if current is None or self._list_earlier_names():
            return False
        has_read_it = any(_MENTION.search(text) for text in self._source.compose_files.values())
        changed_at = self._state.tables[STACK_VARIABLES].objects[self._stack].value.changed_at
        return has_read_it and changed_at <= current.value.created_at

    def require_one_value(self, parsed: "ParsedStack") -> None:
        """Raise `AdmissionError` if an edit would apply a change that an image lacks."""
        applied_names = set(parsed.variable_use.names_outside_builds)
        for spec in parsed.services.values():
            applied_names.update(spec.template.environment)
        for service, names in self._find_unbuilt(parsed).items():
            if split_names := sorted(applied_names.intersection(names)):
                cause = f"The image of {service} was built before the change of {format_name_list(split_names)}"
                message = f"{cause}, and this deploy builds nothing. Deploy {self._stack} from its project first"
                raise AdmissionError(AdmissionRefusal(RULE, STACKS + self._stack, message, RefusalKind.CONFLICT))

    def add_warnings(self, parsed: "ParsedStack", *, is_withheld: bool) -> "ParsedStack":
        """Return a parsed stack with a warning for each service that goes without stored variables."""
        warnings = (*self._warn_of_env_files(parsed, is_withheld), *self._warn_of_builds(parsed))
        return replace(parsed, warnings=(*parsed.warnings, *warnings))

    def _warn_of_builds(self, parsed: "ParsedStack") -> Iterator["ComposeWarning"]:
        from swarmlet.compose.parse_context import ComposeWarning

        for service, names in self._find_unbuilt(parsed).items():
            cause = f"{service} is not built again, so its image lacks the change of {format_name_list(names)}"
            message = f"{cause}: run 'swarmlet deploy' in the project"
            yield ComposeWarning(
                WarningKind.UNBUILT_VARIABLES, parsed.variable_use.of_builds[service].place, "", message
            )

    def _warn_of_env_files(self, parsed: "ParsedStack", is_withheld: bool) -> Iterator["ComposeWarning"]:
        from swarmlet.compose.parse_context import ComposeWarning
        from swarmlet.compose.stored_env_file import is_project_env_file

        # The CLI compares its own `.env` with the stored variables, but an edit has the copy of an earlier deploy.
        if not is_withheld and not (self._is_edit and self._has_env_file):
            return
        remedy = "remove 'required: false'" if is_withheld else "list them under 'environment', or write them in .env"
        for use in parsed.variable_use.env_files:
            if use.service not in parsed.services or use.place is None or not is_project_env_file(use.path):
                continue
            environment = parsed.services[use.service].template.environment
            names = [name for name in self._names if name not in use.inline_names]
            missing_names = [name for name in names if environment.get(name) != self._values[name]]
            if missing_names:
                cause = f"{use.service} does not get the stored values of {format_name_list(missing_names)}"
                kind = WarningKind.UNUSED_STORED_VARIABLES
                yield ComposeWarning(kind, use.place, "", f"{cause}: {remedy}")

    def describe(self, parsed: "ParsedStack", *, is_withheld: bool) -> DeployedVariables:
        """Return the record for the deployment's source."""
        lacks_env_file = bool(self._list_uses(parsed))
        names = self._names if lacks_env_file and not is_withheld else []
        digests = dict(self._digests)
        earlier_digests = self._source.variable_digests
        for name in sorted(set().union(*self._find_unbuilt(parsed).values())):
            digests.pop(name, None)
            if name in earlier_digests:
                digests[name] = earlier_digests[name]
        return DeployedVariables(digests=digests, lacks_env_file=lacks_env_file, env_file_names=tuple(names))

    def _find_unbuilt(self, parsed: "ParsedStack") -> dict[str, list[str]]:
        """Return the changed variables that each service's image lacks, because an edit builds nothing."""
        if not self._is_edit or self._source.project.stored_variables is None:
            return {}
        earlier_digests = self._source.variable_digests
        digests = self._source.supplied_digests | self._digests
        unbuilt = {}
        for service, (names, _) in parsed.variable_use.of_builds.items():
            changed_names = [name for name in sorted(names) if digests.get(name) != earlier_digests.get(name)]
            if changed_names and self._source.project.built.get(service) != NO_BUILD_DIGEST:
                unbuilt[service] = changed_names
        return unbuilt

    def _list_uses(self, parsed: "ParsedStack") -> list["EnvFileUse"]:
        """Return the services' references to a `.env` that the request lacks."""
        from swarmlet.compose.stored_env_file import is_project_env_file

        if self._has_env_file:
            return []
        return [use for use in parsed.variable_use.env_files if use.service and is_project_env_file(use.path)]

    def _list_earlier_names(self) -> set[str]:
        """Return the variables in the current deployment's `.env`, or in its stand-in."""
        from swarmlet.compose.stored_env_file import is_project_env_file

        names = set[str]()
        for path in filter(is_project_env_file, {".env", *self._source.files}):
            names.update(outline_deployed_env_file(self._source, path))
        return names


def outline_deployed_env_file(source: StackSource, path: str) -> dict[str, bool | None]:
    """Return `outline_env_file` of a deployment's env file, or of the stored variables that have stood in for it."""
    from swarmlet.compose.stored_env_file import is_project_env_file
    from swarmlet.compose.tree.env_file import outline_env_file

    deployed = source.project.stored_variables
    if deployed and deployed.env_file_names and is_project_env_file(path):
        return dict.fromkeys(deployed.env_file_names)
    return outline_env_file(source.files.get(path, ""))


def has_same_files(old: StackSource, new: StackSource) -> bool:
    """Return whether two sources differ at most in their stored variables, which are no edit of the project."""
    project = old.project.model_copy(update={"stored_variables": new.project.stored_variables})
    return old.model_copy(update={"project": project}) == new
