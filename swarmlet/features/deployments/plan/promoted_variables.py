"""Refuses a promotion that would run a release with other inputs than its author can have meant.

- A variable to which the promoted stack gives a value needs one in the other stack too. Otherwise the release would
  take a default that it was never tried with, such as `changeme`. A default that the stack already runs with stays.
- An image has the values that its build has read. The stack must have the same, or it would run with the addresses
  or keys of the promoted stack.

A waiver exempts a variable from the first rule until it is set. No message has a value.
"""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

from swarmlet.features.deployments.plan.lost_values import NAMES_SHOWN_MAX, join_arguments, strip_comments
from swarmlet.features.deployments.plan.stored_variables import outline_deployed_env_file
from swarmlet.model.images import NO_BUILD_DIGEST
from swarmlet.model.quantities import format_name_list
from swarmlet.model.stack_variables import digest_variable
from swarmlet.workloads.encryption.sources import StackSource

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack

_REFERENCE = re.compile(r"\$\{?(\w+)")


class PromotedVariables:
    """The variables of a promoted deployment, and those of the stack that gets it."""

    def __init__(
        self, promoted: StackSource, own: StackSource, stored_values: Mapping[str, str], parsed: "ParsedStack"
    ) -> None:
        """`stored_values` are the stack's stored variables, and `parsed` is the release with the stack's inputs."""
        self._promoted = promoted
        self._own = own
        self._parsed = parsed
        self._values = {**own.variables, **stored_values}
        self._promoted_digests = promoted.variable_digests

    def list_objections(self, promoted_stack: str, exempt_names: set[str]) -> list[str]:
        """Return the reasons to refuse the promotion, each with its remedy."""
        stack = self._parsed.name
        objections = []
        # `lost_values` judges what a stack's own release goes without.
        if promoted_stack != stack and (names := sorted(self._find_missing_names() - exempt_names)):
            objections.append(
                f"{stack} has no value for {format_name_list(names, NAMES_SHOWN_MAX)}, unlike {promoted_stack}. "
                f"Set each with 'swarmlet env set --stack {stack}', or in its env file. "
                f"To go without them from now on, run "
                f"'swarmlet env unset --stack {stack} --use-default {join_arguments(names)}'"
            )
        if names := sorted(self._find_built_in_names()):
            objections.append(
                f"The images of {promoted_stack} were built with other values of "
                f"{format_name_list(names, NAMES_SHOWN_MAX)} than {stack} has now. "
                f"Deploy {stack} from its project, which builds its own. "
                f"If the same values are right for it, store them with 'swarmlet env set --stack {stack}'"
            )
        return objections

    def _find_missing_names(self) -> set[str]:
        """Return the variables that the release reads, and that have a value only in the promoted stack."""
        use = self._parsed.variable_use
        own_text = strip_comments("\n".join(self._own.files.values()))
        absent_names = {variable.name for variable in use.absent}.difference(_REFERENCE.findall(own_text))
        missing_names = set(filter(self._has_promoted_value, absent_names - self._values.keys()))

        for env_file in use.env_files:
            spec = self._parsed.services.get(env_file.service)
            if spec is None:
                continue
            for name, has_text in outline_deployed_env_file(self._promoted, env_file.path).items():
                has_value = self._has_promoted_value(name) if has_text is None else has_text
                if has_value and name not in spec.template.environment:
                    missing_names.add(name)
        return missing_names

    def _find_built_in_names(self) -> set[str]:
        """Return the variables whose values in the promoted images are not the stack's."""
        build_names = set[str]()
        for service, variables in self._parsed.variable_use.of_builds.items():
            if self._promoted.project.built.get(service) != NO_BUILD_DIGEST:
                build_names |= variables.names
        differing_names = set()
        for name in build_names:
            own_digest = digest_variable(name, self._values.get(name, ""))
            if own_digest != self._promoted_digests.get(name, digest_variable(name, "")):
                differing_names.add(name)
        return differing_names

    def _has_promoted_value(self, name: str) -> bool:
        empty_digest = digest_variable(name, "")
        return name in self._promoted.supplied_names or self._promoted_digests.get(name, empty_digest) != empty_digest
