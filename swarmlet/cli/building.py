"""Build a stack's images and push them, for `deploy` and `image build`.

Each build is tagged with the fingerprint of its sources. A deploy that finds this tag builds nothing, so unchanged
sources give the same digest on any machine, whatever its engine has cached. The fingerprint is a tag and not part of
the image, so that a change to a file that the Dockerfile does not use can still give the same digest.
"""

import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property
from pathlib import Path

from swarmlet.api.client import ApiClient
from swarmlet.api.client.errors import ApiError
from swarmlet.api.client.registry.built import build_on_node, combine_platforms, push_built_image
from swarmlet.api.client.registry.protocol import Descriptor, Progress, Repository
from swarmlet.cli.compose_files import load_variables
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.image_progress import shorten_digest, show_layer_progress
from swarmlet.cli.output import ProgressPrinter, heartbeat
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.images.building.context import BuildContext
from swarmlet.images.building.core.redaction import MASKED_CHARS_MIN
from swarmlet.images.building.local import LocalEngine, find_local_engine
from swarmlet.model.images import UNBUILT_DIGEST
from swarmlet.model.quantities import format_size
from swarmlet.node.exec.frames import SessionFailed
from swarmlet.workloads.compose import BUILT_TAG, BuildSpec, ComposeInputs, ParsedStack

SOURCE_TAG_PREFIX, SOURCE_TAG_DIGITS = "source-", 24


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
    ) -> None:
        self._progress = progress
        self._client, self._parsed, self._is_remote = client, parsed, is_remote
        self._folder = Path(given.folder)
        self._variables = load_variables(self._folder, os.environ)

    def update(self, service: str, *, is_dry_run: bool) -> str:
        """Return the digest of a service's image, and build it if its sources have changed.

        A dry run returns `UNBUILT_DIGEST` instead of building.
        """
        spec = self._parsed.builds[service]
        with _name_service_in_errors(service):
            context = self._read_context(spec)
            digest = self._list_tags(spec).get(self._source_tag(context))
            if digest and not (spec.no_cache or spec.pull):
                self._show(service, f"the sources are unchanged, using {shorten_digest(digest)}", is_done=True)
                return digest
            return UNBUILT_DIGEST if is_dry_run else self._build(service, context)

    def build(self, service: str, spec: BuildSpec) -> str:
        """Build and push a service's image, even if its sources are unchanged, and return its digest."""
        with _name_service_in_errors(service):
            return self._build(service, self._read_context(spec))

    def _read_context(self, spec: BuildSpec) -> BuildContext:
        sources = [source for build in self._parsed.builds.values() for source in build.secrets.values()]
        private = [self._folder / Path(source.file).expanduser() for source in sources if source.file]
        if any(source.variable in load_variables(self._folder, {}) for source in sources):
            private.append(self._folder / ".env")
        return BuildContext(spec, self._folder, self._variables, private)

    def _build(self, service: str, context: BuildContext) -> str:
        started, repository = time.monotonic(), Repository(self._client, context.spec.repository)
        self._warn_of_dot_env(service, context)
        manifests = {
            platform: self._build_platform(service, context, platform, repository)
            for platform in self._platforms(context.spec) or ("",)
        }
        manifest, content = combine_platforms(repository, manifests)
        tags = [BUILT_TAG, self._source_tag(context)] if context.is_unchanged else [BUILT_TAG]
        for tag in tags:
            repository.put_manifest(manifest, content, tag)
        # Older builds then last only as long as a revision uses them.
        for tag in self._list_tags(context.spec):
            if tag.startswith(SOURCE_TAG_PREFIX) and tag not in tags:
                with suppress(ApiError):  # the next build tries again
                    repository.delete_tag(tag)
        took_s = time.monotonic() - started
        self._show(service, f"built and pushed {shorten_digest(manifest.digest)} in {took_s:.1f} s", is_done=True)
        return manifest.digest

    def _build_platform(self, service: str, context: BuildContext, platform: str, repository: Repository) -> Descriptor:
        redactor, engine = context.redactor(), self._engine

        def show(line: str) -> None:
            _report(f"{service} | {redactor.mask(line).expandtabs()}")

        where = f"with {engine.name}" if engine else "on a node"
        self._show(service, f"building for {platform} {where}" if platform else f"building {where}")
        if engine is None:
            try:
                return build_on_node(repository, context, platform, show)
            except SessionFailed as error:
                raise ActionFailed("BuildFailed", redactor.mask(str(error))) from None
        with engine.build(context, platform, show) as archive, self._show_push(service) as progress:
            return push_built_image(repository, archive, context, platform, progress)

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
        return None if self._is_remote else find_local_engine()

    @cached_property
    def _cluster_platforms(self) -> tuple[str, ...]:
        return tuple(self._client.cluster.status().platforms)

    def _platforms(self, spec: BuildSpec) -> tuple[str, ...]:
        return spec.platforms or self._cluster_platforms

    def _source_tag(self, context: BuildContext) -> str:
        return SOURCE_TAG_PREFIX + context.fingerprint(self._platforms(context.spec))[:SOURCE_TAG_DIGITS]

    def _list_tags(self, spec: BuildSpec) -> Mapping[str, str]:
        images = self._client.latest.images.list(self._parsed.name)
        return {image.tag: image.digest for image in images if image.repository == spec.repository}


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


def _report(line: str) -> None:
    print(escape_unprintable(line), file=sys.stderr, flush=True)
    HEARTBEAT.record_output()
