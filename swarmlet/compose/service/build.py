"""Parse a service's `build` section. Source: https://docs.docker.com/reference/compose-file/build/.

Only the client uses the result. No part of it enters a service's spec, so none is stored in the cluster.
"""

import hashlib
import re
from collections.abc import Mapping as MappingOf
from dataclasses import dataclass, field

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    expand_short_syntax,
    ignored_key,
    key,
    list_key,
    list_reader,
    required_key,
    restriction_reader,
    unsupported_key,
)
from swarmlet.compose.normalization import (
    assignments_to_mapping,
    resolve_relative_path,
    scalar_text,
    short_or_long_syntax_getter,
)
from swarmlet.compose.parse_context import ParseContext, SecretSource, compose_error_at, suggest_closest
from swarmlet.compose.scalars import boolean, name_value_pairs, pattern_reader, string, variable_pairs
from swarmlet.compose.service.placement import platform
from swarmlet.compose.yaml_nodes import Node, is_null
from swarmlet.errors import quote_for_message
from swarmlet.model.image_reference import ImageReference, qualify_as_docker
from swarmlet.model.images import CLUSTER_REGISTRY

BUILT_TAG = "latest"
"""The tag of a service's newest build."""
IMAGE_CONTEXT = "docker-image://"
"""The prefix of an additional context that is an image."""
SERVICE_CONTEXT = "service:"
"""The prefix of an additional context that is another service's image."""
_REMOTE_CONTEXT = re.compile(r"[a-z+]+://|git@")
_SET_IN_DOCKERFILE = "has no effect, write it in the Dockerfile's `RUN --mount=type=secret`"


@dataclass(frozen=True, slots=True)
class BuildSpec:
    """How to build a service's image."""

    repository: str
    context: str = "."
    """Relative to the directory of the first Compose file."""
    dockerfile: str = ""
    """Relative to the context. Empty means `Dockerfile`, or else `Containerfile`."""
    dockerfile_inline: str = field(default="", repr=False)
    args: MappingOf[str, str | None] = field(default_factory=dict, repr=False)
    """The build arguments. A value of None means the value of the client's environment variable of that name."""
    secrets: MappingOf[str, SecretSource] = field(default_factory=dict)
    """The source of each build secret, by the id that the Dockerfile uses."""
    target: str = ""
    platforms: tuple[str, ...] = ()
    labels: MappingOf[str, str] = field(default_factory=dict)
    no_cache: bool = False
    pull: bool = False
    contexts: MappingOf[str, str] = field(default_factory=dict)
    """The additional contexts, by the name that the Dockerfile uses."""
    image: str = field(default="", compare=False)
    """The service's `image` in full, by which other Dockerfiles can name this build."""
    has_own_image_name: bool = field(default=False, compare=False)
    """Whether the Compose file sets `image`. Otherwise that is Compose's default name, which no registry has."""
    prefers_image: bool = field(default=False, compare=False)
    """Whether a deploy builds only if no registry has `image`."""


def _read_context(node: Node) -> str:
    path = string(node)
    if _REMOTE_CONTEXT.match(path):
        raise compose_error_at(node, "is not a local directory, clone the repository and write the path of the clone")
    return path


def rebase_context(folder: str, path: str) -> str:
    """Rebase the context of an included or extended file, if it is a relative path."""
    return path if _REMOTE_CONTEXT.match(path) else resolve_relative_path(folder, path)


def _rebase_additional_context(folder: str, text: str) -> str:
    return text if text.startswith(SERVICE_CONTEXT) or "://" in text else resolve_relative_path(folder, text)


def _read_additional_contexts(node: Node) -> dict[str, str]:
    pairs = name_value_pairs(node)
    for pair in pairs:
        value = pair.value or ""
        is_remote = re.match(r"[a-z+-]+://|git@", value) and not value.startswith(IMAGE_CONTEXT)
        if not value or is_remote:
            raise compose_error_at(
                pair.node, "is not supported, write a directory, docker-image://IMAGE or service:NAME"
            )
    return {pair.name: pair.value or "" for pair in pairs}


def expand_build(node: Node) -> Node:
    """Convert `build: PATH` to the long syntax. Other nodes are returned unchanged."""
    return expand_short_syntax("context", node) if scalar_text(node) and not is_null(node) else node


def _read_name_value_mapping(node: Node) -> dict[str, str | None]:
    return {pair.name: pair.value for pair in variable_pairs(node)}


class BuildSecretFields(ComposeMapping):
    """The keys of an item in `build.secrets`."""

    source = required_key(string, example="its-name")
    """The name of a top-level secret with `file` or `environment`. Required."""
    target = key(
        pattern_reader(r"[\w./-]+", "is not a valid id, write letters, digits and _ . - /"),
        "",
        empty=EmptyRule.OPTIONAL,
    )
    """The id in `RUN --mount=type=secret,id=ID`. Default: the secret's name."""
    uid = ignored_key(_SET_IN_DOCKERFILE)
    gid = ignored_key(_SET_IN_DOCKERFILE)
    mode = ignored_key(_SET_IN_DOCKERFILE)

    def check(self) -> None:
        """Reject a secret that the client cannot read."""
        declared = self.parse_context.contents.get("secrets", {})
        if self.source not in declared:
            remedy = suggest_closest(self.source, declared, f"'{self.source}:' below 'secrets:' at the top level")
            raise compose_error_at(self.node, f"{quote_for_message(self.source)} is not declared, {remedy}")
        if self.source not in self.parse_context.secret_sources:
            remedy = "write 'file' or 'environment' in its declaration"
            raise compose_error_at(self.node, f"a build cannot read {quote_for_message(self.source)}, {remedy}")


class BuildFields(ComposeMapping):
    """The keys of a service's `build` section."""

    context = key(_read_context, ".", rebase_path=rebase_context, empty=EmptyRule.OPTIONAL)
    """The sources' directory, relative to the Compose file. Default: `.`. Its `.dockerignore` applies."""
    dockerfile = key(string, "", empty=EmptyRule.OPTIONAL)
    """The Dockerfile, relative to the context. Default: `Dockerfile`, or else `Containerfile`."""
    dockerfile_inline = key(string, "", empty=EmptyRule.OPTIONAL)
    """The Dockerfile's text, instead of a file."""
    args = key(_read_name_value_mapping, EMPTY, nullable=True, normalize=assignments_to_mapping, empty=EmptyRule.ABSENT)
    """Values for `ARG`. A name alone takes the deploying shell's value, if set."""
    secrets = list_key(
        BuildSecretFields,
        short="source",
        item_identity=short_or_long_syntax_getter("source"),
        empty=EmptyRule.COLLECTION,
    )
    """[Secrets](../guides/building.md#secrets-and-arguments) for `RUN --mount=type=secret`, by name or as a mapping."""
    additional_contexts = key(
        _read_additional_contexts,
        EMPTY,
        normalize=assignments_to_mapping,
        rebase_path=_rebase_additional_context,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """[Names](../guides/building.md#share-a-base-image) for a directory, `docker-image://IMAGE` or `service:NAME`."""
    target = key(string, "", empty=EmptyRule.OPTIONAL)
    """The stage to build. Default: the last."""
    platforms = key(list_reader(platform), (), item_identity=scalar_text, empty=EmptyRule.COLLECTION)
    """The platforms to build for. Default: the service's `platform`, or else those of the cluster's nodes."""
    labels = key(_read_name_value_mapping, EMPTY, normalize=assignments_to_mapping, empty=EmptyRule.ABSENT)
    """Image labels."""
    no_cache = key(boolean, False)
    """`true` rebuilds every step, so each deploy replaces the tasks."""
    pull = key(boolean, False)
    """`true` checks for newer base images at each deploy."""
    tags = ignored_key("have no effect, add tags with `swarmlet image tag`")
    cache_from = ignored_key("has no effect, builds use the engine's own cache")
    cache_to = ignored_key("has no effect, builds use the engine's own cache")
    network = ignored_key(
        "has no effect, builds use the engine's default network",
        reader=restriction_reader("(?!(default|host|bridge)$).+", "write `RUN --network=none` in the Dockerfile"),
    )
    extra_hosts = ignored_key("have no effect, builds use the engine's default network")
    provenance = ignored_key("has no effect, no attestations are stored")
    sbom = ignored_key("has no effect, the cluster makes an SBOM when it scans the image")
    shm_size = ignored_key("has no effect, the engine's default applies")
    ulimits = ignored_key("have no effect, the engine's defaults apply", parts=".*.hard .*.soft")
    isolation = ignored_key("has no effect on Linux")
    ssh = unsupported_key("write a key or a token in `secrets` instead")
    privileged = unsupported_key("build the image yourself and push it with `swarmlet image push`")
    entitlements = unsupported_key("build the image yourself and push it with `swarmlet image push`")

    def check(self) -> None:
        """Reject two Dockerfiles."""
        if self.dockerfile:
            # This reports nothing unless the key `dockerfile_inline` is present too.
            self.report_error("dockerfile_inline", "contradicts 'dockerfile', remove one of the two")

    def to_build_spec(self, service: str, service_platform: str, image: str) -> BuildSpec:
        """Return the build of a service's image."""
        repository = built_repository(self.parse_context.stack, service)
        if ImageReference.parse(repository) is None:
            self.parse_context.report_error(
                self.node, f"{repository} is not a valid image name, write another stack name"
            )

        secret_sources = {}
        for secret in self.secrets:
            secret_sources[secret.target or secret.source] = self.parse_context.secret_sources[secret.source]
        platforms = self.platforms or (service_platform,)
        return BuildSpec(
            repository=repository,
            context=self.context,
            dockerfile=self.dockerfile,
            dockerfile_inline=self.dockerfile_inline,
            args=self.args,
            secrets=secret_sources,
            target=self.target,
            platforms=tuple(name for name in platforms if "/" in name),  # only those that name an architecture
            labels={name: value or "" for name, value in self.labels.items()},
            no_cache=self.no_cache,
            pull=self.pull,
            contexts=self.additional_contexts,
            image=qualify_as_docker(image),
        )


def read_build(node: Node, parse_context: ParseContext) -> BuildFields:
    """Parse `build` in its short or long syntax."""
    return BuildFields(expand_short_syntax("context", node), parse_context)


def built_repository(stack: str, service: str) -> str:
    """Return the repository of a service's builds. A name that registries reject gets a unique substitute."""
    name = service
    if not re.fullmatch(r"[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*", name):
        words = re.findall("[a-z0-9]+", service.lower())
        short_hash = hashlib.sha256(service.encode()).hexdigest()[:8]
        name = "-".join((*words, short_hash))
    return f"{CLUSTER_REGISTRY}/{stack}/{name}"
