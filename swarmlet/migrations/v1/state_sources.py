"""The Compose files that version 1 has stored with each stack revision, and what only they say about a service."""

import zlib
from collections.abc import Iterator

from msgspec import json

from swarmlet.compose import ComposeInputs, ComposeSource, check_stack
from swarmlet.compose.yaml_nodes import Node, Scalar, get_mapping_value
from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import STACK_REVISIONS, Plain, PlainObjects, blame
from swarmlet.model.clones import CLONES
from swarmlet.model.deployments import DEPLOYMENTS
from swarmlet.model.frozen import decode
from swarmlet.model.objects import STACKS
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.workloads.encryption.sources import StackSource


class DeclaredServices:
    """The services as their files declare them. Use it before the specs and the history are converted."""

    def __init__(self, objects: PlainObjects, keys: ConversionKeys) -> None:
        self._objects = objects
        self._keys = keys
        self._trees: dict[tuple[str, int], Node | None] = {}
        self._histories = {stack: objects.list_stack_revisions(stack) for stack in objects[STACKS]}

    def restarts_on_failure(self, service: str) -> bool:
        """Return whether the newest files with either have `restart: on-failure`, rather than no restart policy."""
        for node in self._list_nodes(service):
            policy = _follow_keys(node, "deploy", "restart_policy")
            condition = _read_text(policy, "condition") or _read_text(node, "restart")
            if policy is None and not condition:
                return False
            if condition.startswith("on-failure"):
                return True
        return False

    def pulls_periodically(self, service: str) -> bool:
        """Return whether the newest files with either have a `pull_policy` such as `daily`, rather than `always`."""
        for node in self._list_nodes(service):
            policy = _read_text(node, "pull_policy")
            if policy == "always":
                return False
            if policy in ("daily", "weekly", "refresh") or policy.startswith("every_"):
                return True
        return False

    def _list_nodes(self, service: str) -> Iterator[Node]:
        """Yield a service's definition in each known source, newest first. A clone's go on with its parent's."""
        stack, _, name = service.partition(".")
        visited_stacks = set[str]()
        while stack not in visited_stacks:
            visited_stacks.add(stack)
            for revision in reversed(self._histories.get(stack, ())):
                if node := _follow_keys(self._load_tree(revision), "services", name):
                    yield node
            stack = self._objects[CLONES].get(stack, {}).get("parent", stack)

    def _load_tree(self, revision: Plain) -> Node | None:
        """Return a revision's files after merging and interpolation, even if they have keys that are gone."""
        stack = revision["stack"]
        id_ = (stack, revision["number"])
        if id_ not in self._trees:
            source = _load_source(revision, self._keys)
            self._trees[id_] = check_stack(stack, self._build_inputs(stack, source)).tree if source else None
        return self._trees[id_]

    def _build_inputs(self, stack: str, source: StackSource) -> ComposeInputs:
        stored = self._keys.decrypt_secret(self._objects[STACK_VARIABLES].get(stack, {}).get("values"))
        stored_variables = json.decode(stored, type=dict[str, str]) if stored else {}
        names = source.project.compose_files or list(source.files)[:1]
        return ComposeInputs(
            sources=tuple(ComposeSource(name, source.files[name]) for name in names),
            variables=stored_variables | source.variables,
            files=source.files,
            paths=source.project.paths,
            profiles=frozenset(source.profiles),
            folder=source.project.folder,
        )


def reencrypt_source(revision: Plain, keys: ConversionKeys) -> str:
    """Return a revision's source, encrypted for its deployment. It is empty if it is unknown or its key is lost."""
    if _load_source(revision, keys) is None:
        return ""
    packed = keys.decrypt(STACK_REVISIONS + revision["stack"], revision["source"])
    assert packed is not None
    return keys.encrypt(DEPLOYMENTS + revision["stack"], packed)


def _load_source(revision: Plain, keys: ConversionKeys) -> StackSource | None:
    with blame(f"{STACK_REVISIONS}{revision['stack']}/{revision['number']}"):
        packed = keys.decrypt(STACK_REVISIONS + revision["stack"], revision.get("source", ""))
        return decode(StackSource, zlib.decompress(packed)) if packed else None


def _follow_keys(node: Node | None, *names: str) -> Node | None:
    for name in names:
        node = get_mapping_value(node, name)
    return node


def _read_text(node: Node | None, name: str) -> str:
    value = get_mapping_value(node, name)
    return value.text if isinstance(value, Scalar) else ""
