"""Compares what two sets of override files add to the builds of services, without the files that both are merged with.

Variables are compared as they are written, so the result needs none of their values.
"""

from collections.abc import Iterable, Mapping

from swarmlet.compose.tree.yaml_parser import parse_expanded_tree
from swarmlet.compose.yaml_nodes import Node, Scalar, get_mapping_value, trees_equal

BUILD_KEYS = ("build", "extends")
"""The keys of a service that can change its image's content."""


def list_differing_builds(left: Mapping[str, str], right: Mapping[str, str], services: Iterable[str]) -> list[str]:
    """Return the services whose builds two sets of files set differently. Each set is by path, in merge order."""
    left_trees = [parse_expanded_tree(text, path) for path, text in left.items()]
    right_trees = [parse_expanded_tree(text, path) for path, text in right.items()]
    differing_names = []
    for service in services:
        left_settings = _list_settings(left_trees, service)
        right_settings = _list_settings(right_trees, service)
        if len(left_settings) != len(right_settings) or not all(map(_is_same, left_settings, right_settings)):
            differing_names.append(service)
    return differing_names


def _is_same(left: Node, right: Node) -> bool:
    return left.tag is right.tag and trees_equal(left, right)


def _list_settings(trees: Iterable[Node], service: str) -> list[Node]:
    """Return the values of a service's `BUILD_KEYS`, and those of the services that it extends in the same file."""
    settings = list[Node]()
    for tree in trees:
        visited_names = set[str]()
        name = service
        while name and name not in visited_names:
            visited_names.add(name)
            fields = get_mapping_value(get_mapping_value(tree, "services"), name)
            values = [get_mapping_value(fields, key) for key in BUILD_KEYS]
            settings += [value for value in values if value is not None]
            base = get_mapping_value(fields, "extends")
            base_name = get_mapping_value(base, "service") or base
            name = base_name.text if isinstance(base_name, Scalar) else ""
    return settings
