"""Where a stack's services go without a variable, which env files they read, and which variables their builds read.

The parser only reports this. A deploy compares it with the current deployment (`deployments.plan.lost_values`).
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from swarmlet.compose.parse_context import AbsentVariable, EnvFileUse, ParseContext
from swarmlet.compose.service.build import BuildFields
from swarmlet.compose.service.lifecycle import is_service_enabled
from swarmlet.compose.validation import Services
from swarmlet.compose.yaml_nodes import Mapping, Node, SourceLocation, walk_tree
from swarmlet.model.git import PREVIEW_HOST_VARIABLE


class BuildVariables(NamedTuple):
    """The variables that a service's `build` section reads."""

    names: set[str]
    place: SourceLocation


@dataclass(frozen=True, slots=True)
class VariableUse:
    """The inputs that the deployed services lack, or may have lost a part of."""

    absent: tuple[AbsentVariable, ...] = ()
    env_files: tuple[EnvFileUse, ...] = ()
    of_builds: dict[str, BuildVariables] = field(default_factory=dict)
    """By service."""
    names_outside_builds: frozenset[str] = frozenset()
    """If a service is built, the variables in the values of anything but `build` sections."""

    @property
    def blanks(self) -> list[AbsentVariable]:
        """The references without a default to variables that are not set."""
        return [variable for variable in self.absent if variable.is_blank]


def describe_variable_use(tree: Node | None, services: Services, context: ParseContext) -> VariableUse:
    """Return the use of variables and env files in a merged tree, without that of inactive services."""
    env_files = list(context.diagnostics.included_env_files)
    of_builds = {}
    for name, service in services.items():
        if not service.fields.parse_context.is_inactive:
            if service.fields.build is not None:
                of_builds[name] = _list_build_variables(service.fields.build, context)
            inline_names = frozenset(service.fields.environment)
            for file in service.fields.env_file:
                env_files.append(EnvFileUse(file.path, name, inline_names, file.required, file.node.place))

    # Only previews have this variable, and their rehearsals go without it.
    absent = [variable for variable in context.diagnostics.absent_variables if variable.name != PREVIEW_HOST_VARIABLE]
    if absent and isinstance(tree, Mapping):
        absent = _assign_to_services(absent, tree, context.inputs.profiles)
    names_outside_builds = set[str]()
    if of_builds and isinstance(tree, Mapping):
        for place in _list_places_outside_builds(tree):
            names_outside_builds.update(context.diagnostics.variables_by_place.get(place, ()))
    return VariableUse(tuple(absent), tuple(env_files), of_builds, frozenset(names_outside_builds))


def _list_build_variables(build: BuildFields, context: ParseContext) -> BuildVariables:
    """Return the variables in a `build` section's values, and its arguments that have only a name."""
    names = {name for name, value in build.args.items() if value is None}
    for place in _list_places(build.node):
        names.update(context.diagnostics.variables_by_place.get(place, ()))
    return BuildVariables(names, build.node.place)


def _list_places_outside_builds(tree: Mapping) -> Iterable[SourceLocation]:
    for section in tree.entries:
        if section.key == "services" and isinstance(section.value, Mapping):
            for service in section.value.entries:
                yield from _list_places(service.value, except_key="build")
        elif not _is_foreign_extension(section.key):
            yield from _list_places(section.value)


def _is_foreign_extension(key: str) -> bool:
    """Return whether a top-level key has an effect only through aliases."""
    return key.startswith("x-") and key != "x-swarmlet"


def _assign_to_services(
    absent: Collection[AbsentVariable], tree: Mapping, profiles: frozenset[str]
) -> list[AbsentVariable]:
    """Return each reference once for each active service that has it, by its own keys, an alias or `extends`."""
    services_by_place: dict[SourceLocation, set[str]] = defaultdict(set)
    unused_places: set[SourceLocation] = set()
    for section in tree.entries:
        if section.key == "services" and isinstance(section.value, Mapping):
            for service in section.value.entries:
                if not is_service_enabled(service.value, profiles):
                    # Its `profiles` may depend on a variable, without which it is no longer deployed.
                    unused_places.update(_list_places(service.value, except_key="profiles"))
                    continue
                for place in _list_places(service.value):
                    services_by_place[place].add(service.key)
        elif _is_foreign_extension(section.key):
            unused_places.update(_list_places(section.value))
        else:
            for place in _list_places(section.value):
                services_by_place[place].add("")

    assigned = []
    for variable in absent:
        if variable.place in services_by_place:
            assigned += [replace(variable, service=name) for name in sorted(services_by_place[variable.place])]
        elif variable.place not in unused_places:
            assigned.append(variable)  # it is in an env file, or has selected a file or a base service
    return assigned


def _list_places(node: Node, except_key: str = "") -> Iterable[SourceLocation]:
    if except_key and isinstance(node, Mapping):
        for entry in node.entries:
            if entry.key != except_key:
                yield from _list_places(entry.value)
    else:
        yield from (descendant.place for descendant in walk_tree(node))
