"""Build a stack's images and push them, for `deploy` and `image build`.

Each build is tagged with the fingerprint of its sources. A deploy that finds this tag builds nothing, so unchanged
sources give the same digest on any machine, whatever its engine has cached. The fingerprint is a tag and not part of
the image, so that a change to a file that the Dockerfile does not use can still give the same digest.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from itertools import chain
from pathlib import Path

from swarmlet.api.queries import StackQuery
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.output import ProgressPrinter, heartbeat
from swarmlet.client import ApiClient
from swarmlet.client.errors import ApiError
from swarmlet.compose import BUILT_TAG, BuildSpec, ComposeInputs, ParsedStack
from swarmlet.compose.service.build import IMAGE_CONTEXT, SERVICE_CONTEXT
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.images.building.context import BuildContext
from swarmlet.features.images.building.core.arguments import MASKED_CHARS_MIN
from swarmlet.features.images.building.core.failures import PLATFORM_UNAVAILABLE, explain_output
from swarmlet.features.images.building.core.messages import BuiltImage
from swarmlet.features.images.building.core.references import Platforms
from swarmlet.features.images.building.local import LocalEngine, Show, find_local_engine
from swarmlet.features.images.client.built import build_on_node, combine_platforms, push_built_image, push_node_image
from swarmlet.features.images.client.protocol import Descriptor, Progress, Repository
from swarmlet.features.images.commands.progress import shorten_digest, show_layer_progress
from swarmlet.features.images.endpoints import GET_IMAGE, LIST_IMAGES, ImageQuery
from swarmlet.features.images.schema.images import ImageView
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.nodes.schema.cluster import StatusView
from swarmlet.features.projects.commands.compose_files import load_variables
from swarmlet.features.stacks.commands.variables import fetch_stored_variables
from swarmlet.model.image_reference import qualify_as_docker
from swarmlet.model.images import UNBUILT_DIGEST
from swarmlet.model.quantities import format_size
from swarmlet.model.service.placement import split_platform

SOURCE_TAG_PREFIX = "source-"
SOURCE_TAG_DIGITS = 24
# Older Podman services kill a step if the thread that started it ends (containers/podman#17918).
KILLED_BY_PODMAN = "while running runtime: signal: killed"
KILLED_RETRIES_MAX = 2


class StackBuilder:
    """Builds a stack's images and pushes them to the cluster. It reports in a live display, or on standard error."""

    def __init__(
        self,
        client: ApiClient,
        parsed: ParsedStack,
        given: ComposeInputs,
        progress: ProgressPrinter,
        *,
        is_remote: bool,
        is_dry_run: bool = False,
    ) -> None:
        self._progress = progress
        self._client = client
        self._stack = parsed.name
        self._is_remote = is_remote
        self._is_dry_run = is_dry_run
        self._folder = Path(given.folder)
        self._builds = parsed.all_builds
        self._variables = load_variables(self._folder, {**fetch_stored_variables(client, parsed.name), **os.environ})
        self._forced: set[str] = set()
        self._digests: dict[str, str] = {}
        """By service. It is empty while the service's base images are being updated."""
        self._contexts: dict[str, BuildContext] = {}
        """By `service:NAME` or directory."""
        self._local_names: dict[tuple[BuildContext, str], str] = {}
        self.cleanup = ExitStack()
        """To be closed after the last build."""

    def force(self, service: str, spec: BuildSpec) -> None:
        """Make `update` build a service's image in this way, even if its sources are unchanged."""
        self._builds[service] = spec
        self._forced.add(service)

    def update(self, service: str) -> str:
        """Return the digest of a service's image, and build it, after its base images, if its sources have changed.

        A dry run returns `UNBUILT_DIGEST` instead of building.
        """
        if service not in self._digests:
            self._digests[service] = ""
            with _name_service_in_errors(service):
                self._digests[service] = self._update(service)
        if not self._digests[service]:
            raise ActionFailed("BuildFailed", f"its base images lead back to {service}: remove one of the references")
        return self._digests[service]

    def _update(self, service: str) -> str:
        spec = self._builds[service]
        context = self._read_context(spec, SERVICE_CONTEXT + service)
        platforms = spec.platforms or self._status.platforms
        # Rendering visits each base image, which updates it and adds it to the fingerprint.
        for platform in platforms:
            context.render_dockerfile(Platforms(platform, platform), partial(self._update_base, context))

        is_forced = service in self._forced or spec.no_cache or spec.pull
        existing = None if is_forced else self._list_tags(spec).get(_source_tag(context))
        built_platforms = {split_platform(platform) for platform in existing.platforms} if existing else set()
        # Explicit platforms are part of the fingerprint. The cluster's can grow, or were left out last time.
        missing_platforms = [platform for platform in platforms if split_platform(platform) not in built_platforms]
        if existing and not missing_platforms:
            self._show(service, f"the sources are unchanged, using {shorten_digest(existing.digest)}", is_done=True)
            return existing.digest
        if self._is_dry_run:
            return UNBUILT_DIGEST
        if not platforms:
            raise ActionFailed("BuildFailed", "no node has reported its platform yet: try again")

        parts = self._client.call(GET_IMAGE, query=ImageQuery(name=existing.name)).manifests if existing else []
        existing_manifests = {
            part.platform: Descriptor(part.media_type, part.digest, part.size_bytes) for part in parts if part.platform
        }
        return self._build(
            service, context, missing_platforms, existing_manifests, is_usable=len(missing_platforms) < len(platforms)
        )

    def _update_base(self, context: BuildContext, name: str, _platform: str) -> str:
        source = self._find_source(context.spec, name)
        if source.startswith(SERVICE_CONTEXT):
            context.bases[name] = self.update(source.removeprefix(SERVICE_CONTEXT))
        elif source.startswith(IMAGE_CONTEXT):
            context.bases[name] = source
        else:
            context.bases[name] = self._read_context(context.spec, source).fingerprint()
        return name

    def _find_source(self, spec: BuildSpec, name: str) -> str:
        """Return what a name in a Dockerfile stands for, in the syntax of an additional context."""
        contexts = {qualify_as_docker(key): source for key, source in spec.contexts.items()}
        source = contexts.get(qualify_as_docker(name), IMAGE_CONTEXT + name)
        if source.startswith(SERVICE_CONTEXT) and source.removeprefix(SERVICE_CONTEXT) not in self._builds:
            raise ActionFailed("BuildFailed", f"{source} has no 'build': choose from {', '.join(self._builds)}")
        image = qualify_as_docker(source.removeprefix(IMAGE_CONTEXT))
        # A service that extends the image whose name it takes means the original.
        if source.startswith(IMAGE_CONTEXT) and image != spec.image:
            for service, other in self._builds.items():
                if image in (other.image, f"{other.repository}:{BUILT_TAG}"):
                    return SERVICE_CONTEXT + service
        return source

    def _read_context(self, user: BuildSpec, source: str) -> BuildContext:
        """Return the inputs of a service's build, or of an image that holds a directory for the build `user`."""
        if source not in self._contexts:
            spec = BuildSpec(f"{user.repository}-context", source, dockerfile_inline="FROM scratch\nCOPY . /")
            if source.startswith(SERVICE_CONTEXT):
                spec = self._builds[source.removeprefix(SERVICE_CONTEXT)]

            # The files of all services' build secrets stay out of every context.
            secrets = list(chain.from_iterable(build.secrets.values() for build in self._builds.values()))
            private_files = [self._folder / Path(secret.file).expanduser() for secret in secrets if secret.file]
            if any(secret.variable in load_variables(self._folder, {}) for secret in secrets):
                private_files.append(self._folder / ".env")
            self._contexts[source] = BuildContext(spec, self._folder, self._variables, private_files)
        return self._contexts[source]

    def _build(
        self,
        service: str,
        context: BuildContext,
        platforms: list[str],
        manifests: dict[str, Descriptor],
        *,
        is_usable: bool,
    ) -> str:
        """Add platforms to `manifests` and tag the result. `is_usable` means that a node can run it already."""
        started = time.monotonic()
        repository = Repository(self._client, context.spec.repository)
        self._warn_of_dot_env(service, context)

        # A platform that cannot be built is left out, unless the service names its platforms.
        left_out = {}
        for platform in platforms:
            try:
                manifests[platform] = self._build_platform(service, context, platform, repository)
                is_usable = True
            except ActionFailed as error:
                if error.kind != PLATFORM_UNAVAILABLE or context.spec.platforms:
                    raise
                left_out[platform] = error
        for platform, cause in left_out.items():
            if not is_usable:
                raise cause
            _report(f"warning: {service} cannot run on the nodes with {platform}, because {cause}")

        manifest, content = combine_platforms(repository, manifests)
        tags = [BUILT_TAG, _source_tag(context)] if context.is_unchanged else [BUILT_TAG]
        for tag in tags:
            repository.put_manifest(manifest, content, tag)

        # Older builds then last only as long as a revision uses them.
        for tag in self._list_tags(context.spec):
            if tag.startswith(SOURCE_TAG_PREFIX) and tag not in tags:
                with suppress(ApiError):  # the next build tries again
                    repository.delete_tag(tag)

        outcome = "still using" if len(left_out) == len(platforms) else "built and pushed"
        took_s = time.monotonic() - started
        self._show(service, f"{outcome} {shorten_digest(manifest.digest)} in {took_s:.1f} s", is_done=True)
        return manifest.digest

    def _build_platform(self, service: str, context: BuildContext, platform: str, repository: Repository) -> Descriptor:
        engine = self._engine
        causes = list[ActionFailed]()
        native, node = (engine.platform, "") if engine else self._choose_node(platform)
        platforms = Platforms(platform, native)

        def show(line: str) -> None:
            _report(f"{service} | {line.expandtabs()}")
            if cause := explain_output(line, platforms):
                causes.append(cause)

        self._show(service, f"building for {platform} " + (f"with {engine.name}" if engine else f"on {node}"))
        try:
            if engine is None:
                return push_node_image(
                    repository, self._build_on_node(context, platforms, node, show), context, platform
                )
            image = self._build_locally(engine, context, platform, show)
        except ActionFailed as error:
            raise (causes[-1] if causes else error) from None
        with engine.save(image, show) as archive, self._show_push(service) as progress:
            return push_built_image(repository, archive, context, platform, progress)

    def _build_locally(self, engine: LocalEngine, context: BuildContext, platform: str, show: Show) -> str:
        """Return an image's name in the engine. It gets other services' images by building them, or from its cache."""

        def replace(name: str, base_platform: str) -> str:
            source = self._find_source(context.spec, name)
            if source.startswith(IMAGE_CONTEXT):
                image = source.removeprefix(IMAGE_CONTEXT)
                return engine.prepare_base(image, base_platform, show, checks_for_newer=context.spec.pull)
            base = self._read_context(context.spec, source)
            image = self._build_locally(engine, base, base_platform, show)
            context.is_unchanged &= base.is_unchanged
            return image

        if (context, platform) not in self._local_names:
            platforms = Platforms(platform, engine.platform)
            mask = context.redactor().redact
            dockerfile = context.render_dockerfile(platforms, replace, is_podman=engine.is_podman)
            image = engine.build(context, dockerfile, platform, lambda line: show(mask(line)))
            self._local_names[context, platform] = image
        return self._local_names[context, platform]

    def _build_on_node(
        self, context: BuildContext, platforms: Platforms, node: str, show: Show, *, is_stored: bool = True
    ) -> BuiltImage:
        images = list[str]()
        mask = context.redactor().redact

        def replace(name: str, platform: str) -> str:
            source = self._find_source(context.spec, name)
            if not source.startswith((IMAGE_CONTEXT, SERVICE_CONTEXT)):
                directory = self._read_context(context.spec, source)
                built = self._build_on_node(directory, platforms, node, show, is_stored=False)
                context.is_unchanged &= directory.is_unchanged
                return built.id
            if split_platform(platform) != split_platform(platforms.native):
                problem = f"{node} cannot pull {name} for {platform}, and no voter has that architecture"
                raise ActionFailed(PLATFORM_UNAVAILABLE, f"{problem}: add one, or build on your machine")
            image = source.removeprefix(IMAGE_CONTEXT)
            if source.startswith(SERVICE_CONTEXT):
                service = source.removeprefix(SERVICE_CONTEXT)
                image = f"{self._builds[service].repository}@{self.update(service)}"
            images.append(image if ":" in image else f"{image}:latest")  # so that it is never a stage's name
            return images[-1]

        dockerfile = context.render_dockerfile(platforms, replace, is_podman=True)
        options = {"node": node, "platform": platforms.target, "images": sorted(set(images)), "is_stored": is_stored}
        return _retry_if_killed(
            lambda watch: build_on_node(self._client, context, dockerfile, watch, **options),
            lambda line: show(mask(line)),
        )

    def _choose_node(self, platform: str) -> tuple[str, str]:
        """Return the platform and the name of the node that builds for a platform, natively if possible."""
        if not (builders := sorted(self._status.builders.items())):
            raise ActionFailed("BuildFailed", "no voter has Podman: use Docker or Podman on your machine")
        return min(builders, key=lambda builder: split_platform(builder[0]) != split_platform(platform))

    @contextmanager
    def _show_push(self, service: str) -> Iterator[Progress]:
        self._show(service, "pushing")
        layers: dict[str, tuple[int, int]] = {}

        def update(layer: str, _step: str, done_bytes: int, total_bytes: int) -> None:
            layers[layer] = done_bytes, total_bytes
            done, total = (format_size(sum(sizes)) for sizes in zip(*layers.values(), strict=True))
            self._progress.update_row(service, "pushing", f"[{done} of {total}]")

        with nullcontext(update) if self._progress.is_live else show_layer_progress() as progress:
            yield progress

    def _show(self, service: str, status: str, *, is_done: bool = False) -> None:
        HEARTBEAT.status = f"{service}: {status}"
        if self._progress.is_live:
            self._progress.update_row(service, status, is_done=is_done)
        else:
            _report(f"{service}: {status}")

    def _warn_of_dot_env(self, service: str, context: BuildContext) -> None:
        values = {value for value in context.args.values() if len(value) >= MASKED_CHARS_MIN}
        if context.contains(self._folder / ".env") and values & set(load_variables(self._folder, {}).values()):
            _report(f"warning: {service}: .env holds a build argument and may be copied: add it to .dockerignore")

    @cached_property
    def _engine(self) -> LocalEngine | None:
        engine = None if self._is_remote else find_local_engine()
        return engine and self.cleanup.enter_context(closing(engine))

    @cached_property
    def _status(self) -> StatusView:
        return self._client.call(GET_STATUS)

    def _list_tags(self, spec: BuildSpec) -> Mapping[str, ImageView]:
        images = self._client.latest.call(LIST_IMAGES, query=StackQuery(stack=self._stack))
        return {image.tag: image for image in images if image.repository == spec.repository}


def _source_tag(context: BuildContext) -> str:
    return SOURCE_TAG_PREFIX + context.fingerprint()[:SOURCE_TAG_DIGITS]


@contextmanager
def _name_service_in_errors(service: str) -> Iterator[None]:
    try:
        with heartbeat(f"{service}: reading the sources"):
            yield
    except ActionFailed as error:
        raise ActionFailed(error.kind, f"{service} was not built: {error}") from error
    except OSError as error:
        problem = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        raise ActionFailed("BuildFailed", f"{service} was not built: {problem}") from error


def _retry_if_killed(build: Callable[[Show], BuiltImage], show: Show) -> BuiltImage:
    was_killed = False

    def watch(line: str) -> None:
        nonlocal was_killed
        was_killed |= KILLED_BY_PODMAN in line
        show(line)

    for _ in range(KILLED_RETRIES_MAX):
        was_killed = False
        try:
            return build(watch)
        except ActionFailed:
            if not was_killed:
                raise
            show("Podman has killed this step by mistake, so it runs again")
    return build(show)


def _report(line: str) -> None:
    print(escape_unprintable(line), file=sys.stderr, flush=True)
    HEARTBEAT.record_output()
