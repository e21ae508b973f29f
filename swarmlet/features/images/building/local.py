"""Build an image with the Docker or Podman on the user's machine, through its command line."""

import os
import shutil
import subprocess  # nosec B404 # runs the user's own container engine
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.cache_files import parse_images, parse_storage
from swarmlet.features.images.building.context import BuildContext
from swarmlet.features.images.building.core.cache import (
    find_cache_garbage,
    format_hold,
    is_expired_hold,
)
from swarmlet.features.images.building.core.dockerfile import label_stages
from swarmlet.features.images.building.core.failures import PLATFORM_UNAVAILABLE
from swarmlet.features.images.building.core.messages import CACHE_LABEL, PACKED_DOCKERFILE
from swarmlet.model.image_cache import BUILD_HOLD_REPOSITORY
from swarmlet.model.image_reference import qualify_as_docker
from swarmlet.model.service.placement import split_platform
from swarmlet.node.registries.short_names import LOCAL, is_short_name

ENGINE_VARIABLE = "SWARMLET_BUILD_ENGINE"
PROBE_TIMEOUT_S = 30.0
QUERY_TIMEOUT_S = 300.0
_PROBES = {
    "docker": ("version", "--format", "{{.Server.Os}}/{{.Server.Arch}}"),
    "podman": ("info", "--format", "{{.Version.OsArch}}"),
}
"""The arguments that make each engine print its platform, or fail if its daemon or VM is not running."""
Show = Callable[[str], None]
"""Receives one line of an engine's output."""


class LocalEngine:
    """A working container engine on this machine. Its methods pass output to `show`, and raise `ActionFailed`."""

    def __init__(self, name: str, platform: str) -> None:
        self.name = name
        self.platform = platform
        self.is_podman = name == "podman"
        self._temporary_tags: list[str] = []

    def prepare_base(self, image: str, platform: str, show: Show, *, checks_for_newer: bool) -> str:
        """Check a base image's platform, pull it if asked to, and return its name for this engine.

        A short name is resolved as Docker would resolve it. Newer versions are pulled here because the engines' own
        `--pull` would also search a registry for the locally built images of other services.
        """
        if self.is_podman and is_short_name(image):
            # Prefer a locally built image. `_read_architecture` returns "" if there is none.
            image = LOCAL + image if self._read_architecture(LOCAL + image) else qualify_as_docker(image)
        if checks_for_newer and not image.startswith(LOCAL):
            self._run(["pull", "--quiet", f"--platform={platform}", "--", image], show)

        # Engines label a result with the requested platform even if its base image has another. A probe build, with
        # only a `FROM` line, fetches the base image and reveals its real architecture.
        _, requested_architecture = split_platform(platform)
        accepted_architectures = ("", requested_architecture)  # "" if the engine does not have the image yet
        if platform != self.platform:
            needs_probe = True
        elif self.is_podman:
            # Podman keeps one platform per image name. If it has a foreign one, the probe fetches the right one.
            needs_probe = self._read_architecture(image) not in accepted_architectures
        else:
            needs_probe = False
        if needs_probe:
            with tempfile.TemporaryDirectory(prefix="swarmlet-build-") as folder:
                Path(folder, "Dockerfile").write_text(f"FROM --platform={platform} {image}\n")
                tag = self._make_tag()
                self._run(["build", "--quiet", f"--tag={tag}", folder], show)
            if (actual := self._read_architecture(tag)) not in accepted_architectures:
                raise ActionFailed(
                    PLATFORM_UNAVAILABLE, f"{image} is for {actual}, not {platform}: use another base image"
                )
        return image

    def build(self, context: BuildContext, dockerfile: str, platform: str, show: Show) -> str:
        """Build an image, and return a unique tag or an id for it, which is valid until `close`."""
        spec = context.spec
        _registry, stack, _name = spec.repository.split("/")
        tag = self._make_tag()
        # The engine reads secrets from files. They go into shared memory if possible, so that they reach no disk.
        # Lenient check: any directory that cannot be written is unsuitable.
        tmpfs = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # nosec B108 # a private directory is made there
        with (
            tempfile.TemporaryDirectory(prefix="swarmlet-build-") as context_folder,
            tempfile.TemporaryDirectory(prefix="swarmlet-build-", dir=tmpfs) as secrets_folder,
        ):
            # This tag protects the image, and with it the cache, from the engine's own pruning.
            options = [f"--tag={spec.repository}:{platform.replace('/', '-')}", f"--tag={tag}", "--force-rm"]
            options += [f"--build-arg={name}={value}" for name, value in context.args.items()]
            options += [f"--label={name}={value}" for name, value in spec.labels.items()]
            for index, (id_, secret) in enumerate(context.read_secrets().items()):
                Path(secrets_folder, str(index)).write_bytes(secret)
                options.append(f"--secret=id={id_},src={secrets_folder}/{index}")

            # Podman writes the image's id to a file. With Docker the unique tag stands for it, because the containerd
            # store does not know the id that buildx reports (docker/buildx#3952).
            id_file = Path(secrets_folder, "id")
            conditional_options = {
                f"--target={spec.target}": spec.target,
                f"--platform={platform}": platform != self.platform,
                "--no-cache": spec.no_cache,
                "--format=docker": self.is_podman,  # the OCI format has no HEALTHCHECK
                "--layers": self.is_podman,
                f"--iidfile={id_file}": self.is_podman,
                f"--label={CACHE_LABEL}={stack}": not self.is_podman,  # BuildKit stores no images for steps
            }
            options += [option for option, is_set in conditional_options.items() if is_set]

            _unpack(context, label_stages(dockerfile, stack) if self.is_podman else dockerfile, context_folder)
            self._run(["build", *options, f"--file={context_folder}/{PACKED_DOCKERFILE}", context_folder], show)
            return id_file.read_text().strip().removeprefix("sha256:") if self.is_podman else tag

    @contextmanager
    def save(self, image: str, show: Show) -> Iterator[Path]:
        """Export an image to a temporary tar file, and yield the file's path."""
        with tempfile.TemporaryDirectory(prefix="swarmlet-build-") as folder:
            archive = Path(folder, "image.tar")
            self._run(["save", *(["--quiet"] if self.is_podman else []), f"--output={archive}", image], show)
            yield archive

    def close(self) -> None:
        """Remove the temporary tags, and the earlier builds that the engine's cache no longer needs."""
        if not self._temporary_tags:
            return
        # The builds' outcome does not depend on this, and the next build tries again.
        with suppress(msgspec.DecodeError):
            if self.is_podman:
                self._query("rmi", "--no-prune", *self._temporary_tags)
                self._collect_podman_cache()
            else:
                self._query("rmi", *self._temporary_tags)
                self._collect_docker_images()

    def _collect_podman_cache(self) -> None:
        """Remove what a node's agent would remove from its Podman. This machine may have no agent."""
        images = parse_images(self._query("images", "--all", "--format=json"))
        storage = parse_storage(self._query("info", "--format=json"))
        contents = storage.describe_contents(images, self._query("ps", "--all", "--external", "--format=json"))
        # Host clock: it is compared with Podman's times.
        garbage = find_cache_garbage(contents, time.time())
        storage.remove_cache_mounts(garbage.mount_directories)
        if garbage.containers:
            self._query("rm", "--force", *garbage.containers)
        if garbage.images:
            self._query("rmi", "--no-prune", *garbage.list_image_references())

    def _collect_docker_images(self) -> None:
        """Remove the builds that have lost their tags. BuildKit's cache keeps the steps, under Docker's own limits."""
        tags = self._query("images", "--format={{.Repository}}:{{.Tag}}", BUILD_HOLD_REPOSITORY).split()
        # Host clock: a command that was killed on this machine has left these tags.
        expired_tags = [tag for tag in tags if is_expired_hold(tag, time.time())]
        if expired_tags:
            self._query("rmi", *expired_tags)
        self._query("image", "prune", "--force", f"--filter=label={CACHE_LABEL}")

    def _make_tag(self) -> str:
        """Return a new random tag, which protects an image from collection until `close` removes it."""
        # Host clock: the collectors of this machine read the tag.
        self._temporary_tags.append(format_hold(time.time(), os.urandom(8).hex()))
        return self._temporary_tags[-1]

    def _read_architecture(self, image: str) -> str:
        """Return an image's architecture, or "" if the engine does not have the image."""
        return self._query("image", "inspect", "--format={{.Architecture}}", "--", image)

    def _query(self, *arguments: str) -> str:
        """Return a command's output, which is empty if it fails."""
        command = [self.name, *arguments]
        try:
            finished = subprocess.run(command, capture_output=True, text=True, check=False, timeout=QUERY_TIMEOUT_S)  # nosec B603
        except subprocess.TimeoutExpired:
            return ""
        return finished.stdout.strip()

    def _run(self, arguments: list[str], show: Show) -> None:
        """Run an engine command, and pass each line of its output to `show`. Raises `ActionFailed`."""
        # With an attestation, Docker's result is an index whose id differs with every build.
        environment = {**os.environ, "BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
        pipe = subprocess.PIPE
        command = [self.name, *arguments]
        with subprocess.Popen(  # nosec B603
            command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=subprocess.STDOUT, env=environment
        ) as process:
            try:
                for line in process.stdout or ():
                    show(line.decode(errors="replace").rstrip())
            except BaseException:
                process.terminate()
                raise
        if process.returncode:
            problem = f"'{self.name} {arguments[0]}' failed with status {process.returncode}"
            raise ActionFailed("BuildFailed", f"{problem}: see its output above")


def _unpack(context: BuildContext, dockerfile: str, folder: str) -> None:
    """Copy a context to a directory, since BuildKit applies no ignore file to an archive.

    The directory needs a new name each time. Otherwise BuildKit assumes that a file is unchanged if its size and
    modification time are.
    """
    with tempfile.TemporaryFile() as packed:
        context.pack(packed, dockerfile)
        with tarfile.open(fileobj=packed) as archive:
            archive.extraction_filter = lambda member, _: member  # modes and links must stay as they are
            archive.extractall(folder)  # nosec B202 # our own archive, in which no path leads through a link


def find_local_engine() -> LocalEngine | None:
    """Return the engine that `SWARMLET_BUILD_ENGINE` names, or else the first that works, or None."""
    chosen = os.environ.get(ENGINE_VARIABLE, "")
    for name, probe in _PROBES.items():
        if chosen in ("", name) and shutil.which(name):
            with suppress(subprocess.SubprocessError):
                output = subprocess.check_output(  # nosec B603
                    [name, *probe], stderr=subprocess.DEVNULL, text=True, timeout=PROBE_TIMEOUT_S
                )
                return LocalEngine(name, output.strip())
    if chosen:
        problem = f"{ENGINE_VARIABLE} is {chosen}, which is not a working docker or podman"
        raise ActionFailed("BuildFailed", f"{problem}: check '{chosen} info', or build with --remote")
    return None
