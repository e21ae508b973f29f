"""Build a stack's images and push them, for `deploy` and `image build`.

Each build is tagged with the fingerprint of its sources. A deploy that finds this tag builds nothing, so unchanged
sources give the same digest on any machine, whatever its engine has cached. The fingerprint is a tag and not part of
the image, so that a change to a file that the Dockerfile does not use can still give the same digest.

Services with the same build share it: the first one is built, and the others' repositories get a copy of its manifest.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from swarmlet.api.queries import StackQuery
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.output import ProgressPrinter, heartbeat
from swarmlet.client import ApiClient
from swarmlet.client.errors import ApiError
from swarmlet.compose import BUILT_TAG, BuildSpec, ComposeInputs, ParsedStack
from swarmlet.compose.parse_context import SecretSource
from swarmlet.compose.service.build import IMAGE_CONTEXT, SERVICE_CONTEXT
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.images.building.context import BuildContext, has_sources
from swarmlet.features.images.building.core.arguments import MASKED_CHARS_MIN
from swarmlet.features.images.building.core.failures import PLATFORM_UNAVAILABLE, explain_output
from swarmlet.features.images.building.core.messages import BuiltImage
from swarmlet.features.images.building.core.references import Platforms
from swarmlet.features.images.building.local import LocalEngine, Show, find_local_engine
from swarmlet.features.images.client.built import (
    build_on_node,
    combine_platforms,
    copy_built_image,
    push_built_image,
    push_node_image,
)
from swarmlet.features.images.client.protocol import Descriptor, Progress, Repository
from swarmlet.features.images.commands.progress import shorten_digest, show_layer_progress
from swarmlet.features.images.endpoints import GET_IMAGE, GET_IMAGE_AVAILABILITY, LIST_IMAGES, ImageQuery
from swarmlet.features.images.schema.images import ImageView
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.nodes.schema.cluster import StatusView
from swarmlet.features.projects.commands.dot_env import load_variables
from swarmlet.features.stacks.commands.variables import fetch_stored_variables
from swarmlet.model.image_reference import qualify_as_docker
from swarmlet.model.images import SOURCE_TAG_PREFIX, UNBUILT_DIGEST
from swarmlet.model.quantities import format_size
from swarmlet.model.service.placement import split_platform
from swarmlet.model.warnings import WarningKind, format_warning

SOURCE_TAG_DIGITS = 24
"""The length of each hash in a tag."""
# Older Podman services kill a step if the thread that started it ends (containers/podman#17918).
KILLED_BY_PODMAN = "while running runtime: signal: killed"
KILLED_RETRIES_MAX = 2
ROW_CHARACTERS_MAX = 60


class _BuildKey(NamedTuple):
    """Everything that determines the result of a build for one platform."""

    fingerprint: str
    platform: str
    secrets: tuple[tuple[str, SecretSource], ...]
    """The fingerprint has only the ids of the secrets, which may stand for different values in two services."""
    no_cache: bool
    pull: bool


class _FinishedBuild(NamedTuple):
    """A build for one platform that other services may share."""

    service: str
    context: BuildContext
    manifest: Descriptor


class StackBuilder:
    """Builds a stack's images and pushes them to the cluster. It reports in a live display, or on standard error."""

    def __init__(
        self,
        client: ApiClient,
        parsed: ParsedStack,
        given: ComposeInputs,
        progress: ProgressPrinter,
        record: Callable[[str], None] | None,
        *,
        is_remote: bool,
        is_dry_run: bool = False,
        secret_files: Sequence[Path] = (),
    ) -> None:
        self._secret_files = secret_files
        self._progress = progress
        self._record = record
        """Gets each line of output, for the log of a deployment."""
        self._client = client
        self._stack = parsed.name
        self._is_remote = is_remote
        self._is_dry_run = is_dry_run
        self._folder = Path(given.folder)
        self._specs = parsed.all_builds
        """The Compose `build` section of each service."""
        self._variables = load_variables(self._folder, {**fetch_stored_variables(client, parsed.name), **os.environ})
        self._forced_services: set[str] = set()
        """The services that are built even if their sources are unchanged."""
        self._pulled_services: set[str] = set()
        """The services that run their `image` instead of a build."""
        self._digests: dict[str, str] = {}
        """The image digest of each service. "" marks a service that is in progress, which reveals a cycle of bases."""
        self._contexts: dict[str, BuildContext] = {}
        """The build contexts that have been read, by source: `service:NAME` or a directory."""
        self._local_images: dict[tuple[BuildContext, str], str] = {}
        """The local engine's name for each image that it has built, by build context and platform."""
        self._builds: dict[_BuildKey, _FinishedBuild | ActionFailed] = {}
        """The result of each build so far. An error means that the platform is unavailable."""
        self.built_services: list[str] = []
        """The services that have got a new image."""
        self.cleanup = ExitStack()
        """The caller closes this after the last build, which removes the local engine's temporary tags."""

    def force(self, service: str, spec: BuildSpec) -> None:
        """Make `update` build a service's image from `spec`, even if its sources are unchanged."""
        self._specs[service] = spec
        self._forced_services.add(service)

    def choose_pull(self, service: str) -> bool:
        """Decide and return whether a service runs its published `image`. Call this before any `update`.

        As in Compose, an image that cannot be pulled is built. Unlike there, sources win by default, or a deploy would
        silently ignore edits to them.
        """
        spec = self._specs[service]
        if not spec.has_own_image_name:
            return False
        with _name_service_in_errors(service):
            # A service that has been built before must not turn into a stranger's image of the same name.
            is_compose_file_only = not has_sources(spec, self._folder) and BUILT_TAG not in self._list_tags(spec)
        if not (spec.prefers_image or is_compose_file_only):
            return False
        reply = self._client.call(GET_IMAGE_AVAILABILITY, self._stack, query=ImageQuery(name=spec.image))
        if not reply.is_available:
            self._print_line(f"{service}: {spec.image} cannot be pulled, so it is built")
            return False
        reason = "its pull_policy prefers that" if spec.prefers_image else "its sources are not here"
        self._show_status(service, f"using {spec.image} without a build, because {reason}", is_done=True, is_news=True)
        self._pulled_services.add(service)
        return True

    def update(self, service: str) -> str:
        """Return the digest of a service's image. If its sources have changed, first build its bases and the image.

        A dry run returns `UNBUILT_DIGEST` instead of building.
        """
        if service not in self._digests:
            self._digests[service] = ""
            with _name_service_in_errors(service):
                self._digests[service] = self._reuse_or_build(service)
        if not self._digests[service]:
            raise ActionFailed("BuildFailed", f"its base images lead back to {service}: remove one of the references")
        return self._digests[service]

    def _reuse_or_build(self, service: str) -> str:
        """Return the digest of the cluster's image for a service's current sources, building what is missing."""
        spec = self._specs[service]
        context = self._read_context(spec, SERVICE_CONTEXT + service)
        platforms = spec.platforms or self._cluster_status.platforms
        # The fingerprint of the sources includes the base images. Rendering the Dockerfile calls the callback for each
        # base image, which builds it if necessary. The rendered text is not needed here.
        for platform in platforms:
            context.render_dockerfile(Platforms(platform, platform), partial(self._add_base_to_fingerprint, context))

        # An earlier build of the same sources has a tag that contains their fingerprint.
        is_forced = service in self._forced_services or spec.no_cache or spec.pull
        earlier_build = None if is_forced else self._find_earlier_build(context)
        built_platforms = {split_platform(platform) for platform in earlier_build.platforms} if earlier_build else set()
        # That build may lack platforms: the cluster may have gained a node of another architecture, or a platform could
        # not be built last time.
        missing_platforms = [platform for platform in platforms if split_platform(platform) not in built_platforms]
        if earlier_build and not missing_platforms:
            self._show_status(
                service, f"the sources are unchanged, using {shorten_digest(earlier_build.digest)}", is_done=True
            )
            return earlier_build.digest
        if self._is_dry_run:
            return UNBUILT_DIGEST
        if not platforms:
            raise ActionFailed("BuildFailed", "no node has reported its platform yet: try again")

        # Build only the missing platforms, and keep the earlier build's manifests for the others.
        earlier_manifests = {}
        if earlier_build:
            for manifest in self._client.call(GET_IMAGE, query=ImageQuery(name=earlier_build.name)).manifests:
                if manifest.platform:
                    descriptor = Descriptor(manifest.media_type, manifest.digest, manifest.size_bytes)
                    earlier_manifests[manifest.platform] = descriptor
        has_usable_platform = len(missing_platforms) < len(platforms)  # the earlier build covers some platform
        return self._build_and_tag(
            service, context, missing_platforms, earlier_manifests, has_usable_platform=has_usable_platform
        )

    def _find_earlier_build(self, context: BuildContext) -> ImageView | None:
        """Return the cluster's image of exactly these sources, if it has one."""
        prefix = _fingerprint_tag(context)
        return next((image for tag, image in self._list_tags(context.spec).items() if tag.startswith(prefix)), None)

    def _add_base_to_fingerprint(self, context: BuildContext, name: str, _platform: str) -> str:
        """Record the identity of a base image in a build context, and return the image's name unchanged.

        The identity of another service's image is its digest, so that service is built first.
        """
        source = self._resolve_image_source(context.spec, name)
        if source.startswith(SERVICE_CONTEXT):
            context.bases[name] = self.update(source.removeprefix(SERVICE_CONTEXT))
        elif source.startswith(IMAGE_CONTEXT):
            context.bases[name] = source
        else:  # a directory
            context.bases[name] = self._read_context(context.spec, source).fingerprint()
        if not source.startswith(IMAGE_CONTEXT):
            context.base_codes[name] = self._read_context(context.spec, source).identify_code()
        return name

    def _resolve_image_source(self, spec: BuildSpec, name: str) -> str:
        """Return the source of an image that a Dockerfile names in `FROM` or `--from`.

        The result has the syntax of Compose's `additional_contexts`: `service:NAME` for the image of another service,
        `docker-image://NAME` for an image in a registry, or else the path of a directory.
        """
        # An additional context of the same name overrides the image.
        additional_contexts = {qualify_as_docker(key): source for key, source in spec.contexts.items()}
        source = additional_contexts.get(qualify_as_docker(name), IMAGE_CONTEXT + name)
        if source.startswith(SERVICE_CONTEXT) and source.removeprefix(SERVICE_CONTEXT) not in self._specs:
            raise ActionFailed("BuildFailed", f"{source} has no 'build': choose from {', '.join(self._specs)}")

        # If another service of this stack builds the named image, that service is the source. A service is never its
        # own source: with `image: nginx` and `FROM nginx`, the base is the registry's nginx.
        image = qualify_as_docker(source.removeprefix(IMAGE_CONTEXT))
        if source.startswith(IMAGE_CONTEXT) and image != spec.image:
            for service, service_spec in self._specs.items():
                is_built = service not in self._pulled_services
                if is_built and image in (service_spec.image, f"{service_spec.repository}:{BUILT_TAG}"):
                    return SERVICE_CONTEXT + service
        return source

    def _read_context(self, parent_spec: BuildSpec, source: str) -> BuildContext:
        """Return the cached build context for a source, which is `service:NAME` or a directory.

        A directory is an additional context of the build `parent_spec`. It is built as an image that has only the
        directory's files, so that the parent can use it like any base image.
        """
        if source not in self._contexts:
            if source.startswith(SERVICE_CONTEXT):
                spec = self._specs[source.removeprefix(SERVICE_CONTEXT)]
            else:
                repository = f"{parent_spec.repository}-context"
                spec = BuildSpec(repository, context=source, dockerfile_inline="FROM scratch\nCOPY . /")

            # No context may contain a build secret of any service. That includes `.env` if it defines one.
            secrets = list(chain.from_iterable(build.secrets.values() for build in self._specs.values()))
            secret_files = [self._folder / Path(secret.file).expanduser() for secret in secrets if secret.file]
            if any(secret.variable in load_variables(self._folder, {}) for secret in secrets):
                secret_files.append(self._folder / ".env")
            secret_files += self._secret_files
            self._contexts[source] = BuildContext(spec, self._folder, self._variables, secret_files)
        return self._contexts[source]

    def _build_and_tag(
        self,
        service: str,
        context: BuildContext,
        platforms: list[str],
        manifests: dict[str, Descriptor],
        *,
        has_usable_platform: bool,
    ) -> str:
        """Build and push a service's image for some platforms, tag the result, and return its digest.

        `manifests` has the platforms of an earlier build, and receives the new ones. `has_usable_platform` tells
        whether the earlier build already runs on some node.
        """
        started_at = time.monotonic()
        repository = Repository(self._client, context.spec.repository)
        self._warn_of_dot_env(service, context)

        # An unavailable platform is only a warning, unless the service lists its platforms explicitly or the image
        # would run on no node at all.
        failed_platforms = {}
        builders = set()
        for platform in platforms:
            try:
                build = self._build_once(service, context, platform, repository)
                manifests[platform] = build.manifest
                builders.add(build.service)
                has_usable_platform = True
            except ActionFailed as error:
                if error.kind != PLATFORM_UNAVAILABLE or context.spec.platforms:
                    raise
                failed_platforms[platform] = error
        for platform, cause in failed_platforms.items():
            if not has_usable_platform:
                raise cause
            text = f"{service} cannot run on the nodes with {platform}, because {cause}"
            self._print_line(format_warning(WarningKind.UNBUILT_PLATFORM.describe(text)))

        manifest, content = combine_platforms(repository, manifests)
        # If a file changed during the build, the fingerprint does not describe the image and must not become its tag.
        tags = [BUILT_TAG, _source_tag(context)] if context.is_unchanged else [BUILT_TAG]
        for tag in tags:
            repository.put_manifest(manifest, content, tag)

        # Remove the fingerprint tags of older builds, so that their images are collected once no revision uses them.
        for tag in self._list_tags(context.spec):
            if tag.startswith(SOURCE_TAG_PREFIX) and tag not in tags:
                with suppress(ApiError):  # the next build tries again
                    repository.delete_tag(tag)

        outcome = "still using" if len(failed_platforms) == len(platforms) else "built and pushed"
        if builders and service not in builders:
            outcome = f"same build as {min(builders)}, pushed"
        took_s = time.monotonic() - started_at
        if builders:
            self.built_services.append(service)
        self._show_status(service, f"{outcome} {shorten_digest(manifest.digest)} in {took_s:.1f} s", is_done=True)
        return manifest.digest

    def _build_once(self, service: str, context: BuildContext, platform: str, repository: Repository) -> _FinishedBuild:
        """Put a service's image for one platform in its repository, building it unless another service has done so."""
        spec = context.spec
        key = _BuildKey(context.fingerprint(), platform, tuple(sorted(spec.secrets.items())), spec.no_cache, spec.pull)
        build = self._builds.get(key)
        if isinstance(build, ActionFailed):
            raise build
        if build is None:
            try:
                build = _FinishedBuild(service, context, self._build_platform(service, context, platform, repository))
            except ActionFailed as error:
                self._builds[key] = error
                raise
            self._builds[key] = build
            return build

        copy_built_image(Repository(self._client, build.context.spec.repository), repository, build.manifest)
        context.is_unchanged &= build.context.is_unchanged  # a file that changed during that build is in this image too
        # A third service may use this one as its base, which must not build it after all.
        if local_image := self._local_images.get((build.context, platform)):
            self._local_images[context, platform] = local_image
        return build

    def _build_platform(self, service: str, context: BuildContext, platform: str, repository: Repository) -> Descriptor:
        """Build and push a service's image for one platform, with the local engine or else on a node."""
        engine = self._local_engine
        # Engines explain some failures only in their output. The last recognized cause replaces the generic error.
        recognized_causes = list[ActionFailed]()
        native_platform, node = (engine.platform, "") if engine else self._choose_node(platform)
        platforms = Platforms(platform, native_platform)

        def show(line: str) -> None:
            self._show_output(service, line.expandtabs())
            if cause := explain_output(line, platforms):
                recognized_causes.append(cause)

        self._show_status(service, f"building for {platform} " + (f"with {engine.name}" if engine else f"on {node}"))
        try:
            if engine is None:
                node_image = self._build_on_node(context, platforms, node, show)
                return push_node_image(repository, node_image, context, platform)
            image = self._build_locally(engine, context, platform, show)
        except ActionFailed as error:
            raise (recognized_causes[-1] if recognized_causes else error) from None
        with engine.save(image, show) as archive, self._show_push_progress(service) as progress:
            return push_built_image(repository, archive, context, platform, progress)

    def _build_locally(self, engine: LocalEngine, context: BuildContext, platform: str, show: Show) -> str:
        """Build an image and its base images with the local engine, and return the image's name in that engine."""

        def prepare_base(name: str, base_platform: str) -> str:
            """Make a base image available in the engine, and return the name that the Dockerfile must use for it."""
            source = self._resolve_image_source(context.spec, name)
            if source.startswith(IMAGE_CONTEXT):
                image = source.removeprefix(IMAGE_CONTEXT)
                return engine.prepare_base(image, base_platform, show, checks_for_newer=context.spec.pull)
            # Another service's image, or a directory, is built first. The engine's cache makes a repetition cheap.
            base = self._read_context(context.spec, source)
            image = self._build_locally(engine, base, base_platform, show)
            # If the base's files changed while it was built, this image does not match its fingerprint either.
            context.is_unchanged &= base.is_unchanged
            return image

        if (context, platform) not in self._local_images:
            platforms = Platforms(platform, engine.platform)
            redact = context.redactor().redact
            dockerfile = context.render_dockerfile(platforms, prepare_base, is_podman=engine.is_podman)
            image = engine.build(context, dockerfile, platform, lambda line: show(redact(line)))
            self._local_images[context, platform] = image
        return self._local_images[context, platform]

    def _build_on_node(
        self, context: BuildContext, platforms: Platforms, node: str, show: Show, *, is_stored: bool = True
    ) -> BuiltImage:
        """Build an image with a node's Podman. With `is_stored`, the node also stores the layers in the registry."""
        images_to_pull = list[str]()
        redact = context.redactor().redact

        def prepare_base(name: str, platform: str) -> str:
            """Return the name under which the node finds a base image, and note the images that it must pull."""
            source = self._resolve_image_source(context.spec, name)
            if not source.startswith((IMAGE_CONTEXT, SERVICE_CONTEXT)):
                # A directory is built as a helper image, which stays in the node's Podman.
                directory = self._read_context(context.spec, source)
                built = self._build_on_node(directory, platforms, node, show, is_stored=False)
                context.is_unchanged &= directory.is_unchanged  # a file that changed there also voids this fingerprint
                return built.id

            # Any other base image is pulled by the node, which can pull only for its own platform.
            if split_platform(platform) != split_platform(platforms.native):
                problem = f"{node} cannot pull {name} for {platform}, and no voter has that architecture"
                raise ActionFailed(PLATFORM_UNAVAILABLE, f"{problem}: add one, or build on your machine")
            if source.startswith(SERVICE_CONTEXT):
                service = source.removeprefix(SERVICE_CONTEXT)
                image = f"{self._specs[service].repository}@{self.update(service)}"
            else:
                image = source.removeprefix(IMAGE_CONTEXT)
            # With a tag or a digest, the name cannot be mistaken for a stage of the Dockerfile.
            images_to_pull.append(image if ":" in image else f"{image}:latest")
            return images_to_pull[-1]

        dockerfile = context.render_dockerfile(platforms, prepare_base, is_podman=True)
        options = {
            "node": node,
            "platform": platforms.target,
            "images": sorted(set(images_to_pull)),
            "is_stored": is_stored,
        }
        return _retry_if_killed(
            lambda show_line: build_on_node(self._client, context, dockerfile, show_line, **options),
            lambda line: show(redact(line)),
        )

    def _choose_node(self, platform: str) -> tuple[str, str]:
        """Return the platform and the name of the node that builds for a platform, natively if possible."""
        if not (builders := sorted(self._cluster_status.builders.items())):
            raise ActionFailed("BuildFailed", "no voter has Podman: use Docker or Podman on your machine")
        # Each builder is a platform and a node name. `min` returns the first native one, or else the first of all.
        return min(builders, key=lambda builder: split_platform(builder[0]) != split_platform(platform))

    @contextmanager
    def _show_push_progress(self, service: str) -> Iterator[Progress]:
        """Yield the progress callback for a push: it updates the service's live row, or else reports each layer."""
        self._show_status(service, "pushing")
        layers: dict[str, tuple[int, int]] = {}  # the sent and the total bytes of each layer

        def update(layer: str, _step: str, done_bytes: int, total_bytes: int) -> None:
            layers[layer] = done_bytes, total_bytes
            done = format_size(sum(sent_bytes for sent_bytes, _ in layers.values()))
            total = format_size(sum(size_bytes for _, size_bytes in layers.values()))
            self._progress.update_row(service, "pushing", f"[{done} of {total}]")

        has_row = self._progress.is_live or self._progress.is_quiet
        with nullcontext(update) if has_row else show_layer_progress() as progress:
            yield progress

    def _show_status(self, service: str, status: str, *, is_done: bool = False, is_news: bool = False) -> None:
        """Show a service's status in its row of the live display, or else as a line on standard error.

        A quiet display prints only news, which the user may not expect.
        """
        HEARTBEAT.status = f"{service}: {status}"
        if self._progress.is_live:
            self._progress.update_row(service, status, is_done=is_done)
            self._record_line(f"{service}: {status}")
        elif self._progress.is_quiet and not is_news:
            self._progress.withhold(f"{service}: {status}")
            self._record_line(f"{service}: {status}")
        else:
            self._print_line(f"{service}: {status}")

    def _show_output(self, service: str, line: str) -> None:
        """Show a line of a build. A quiet display has only the newest, in the service's row."""
        if not self._progress.is_quiet:
            self._print_line(f"{service} | {line}")
            return
        HEARTBEAT.status = f"{service} | {line}"
        if self._progress.is_live:
            self._progress.update_row(service, "building", f"| {line[:ROW_CHARACTERS_MAX]}")
        self._progress.withhold(f"{service} | {line}")
        self._record_line(f"{service} | {line}")

    def _print_line(self, line: str) -> None:
        print(escape_unprintable(line), file=sys.stderr, flush=True)
        HEARTBEAT.record_output()
        self._record_line(line)

    def _record_line(self, line: str) -> None:
        if self._record is not None:
            self._record(line)

    def _warn_of_dot_env(self, service: str, context: BuildContext) -> None:
        """Warn if `.env` is in the build context and has the value of a build argument, which may be a secret."""
        values = {value for value in context.args.values() if len(value) >= MASKED_CHARS_MIN}
        if context.contains(self._folder / ".env") and values & set(load_variables(self._folder, {}).values()):
            text = f"{service}: .env holds a build argument and may be copied: add it to .dockerignore"
            self._print_line(format_warning(WarningKind.ENV_FILE_IN_BUILD.describe(text)))

    @cached_property
    def _local_engine(self) -> LocalEngine | None:
        """The Docker or Podman on this machine, or None if images are built on a node."""
        engine = None if self._is_remote else find_local_engine()
        return engine and self.cleanup.enter_context(closing(engine))

    @cached_property
    def _cluster_status(self) -> StatusView:
        return self._client.call(GET_STATUS)

    def _list_tags(self, spec: BuildSpec) -> Mapping[str, ImageView]:
        """Return the cluster's images in a build's repository, by tag."""
        images = self._client.latest.call(LIST_IMAGES, query=StackQuery(stack=self._stack))
        return {image.tag: image for image in images if image.repository == spec.repository}


def _source_tag(context: BuildContext) -> str:
    """Return the tag that identifies an image by its sources. The cluster recognizes a release by either hash."""
    return f"{_fingerprint_tag(context)}-{context.identify_code()[:SOURCE_TAG_DIGITS]}"


def _fingerprint_tag(context: BuildContext) -> str:
    return SOURCE_TAG_PREFIX + context.fingerprint()[:SOURCE_TAG_DIGITS]


@contextmanager
def _name_service_in_errors(service: str) -> Iterator[None]:
    """Prefix the errors of a block with the service's name, and convert file errors to `ActionFailed`."""
    try:
        with heartbeat(f"{service}: reading the sources"):
            yield
    except ActionFailed as error:
        raise ActionFailed(error.kind, f"{service} was not built: {error}") from error
    except OSError as error:
        problem = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        raise ActionFailed("BuildFailed", f"{service} was not built: {problem}") from error


def _retry_if_killed(build: Callable[[Show], BuiltImage], show: Show) -> BuiltImage:
    """Run a build, and repeat it if its output shows that Podman has killed a step by mistake."""
    was_killed = False

    def show_and_detect_kill(line: str) -> None:
        nonlocal was_killed
        was_killed |= KILLED_BY_PODMAN in line
        show(line)

    for _ in range(KILLED_RETRIES_MAX):
        was_killed = False
        try:
            return build(show_and_detect_kill)
        except ActionFailed:
            if not was_killed:
                raise
            show("Podman has killed this step by mistake, so it runs again")
    return build(show)
