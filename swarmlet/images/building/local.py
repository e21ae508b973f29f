"""Build an image with the Docker or Podman on the user's machine, through its command line."""

import os
import shutil
import subprocess  # nosec B404 # runs the user's own container engine
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet.errors import ActionFailed
from swarmlet.images.building.context import BuildContext
from swarmlet.images.building.core.messages import PACKED_DOCKERFILE

ENGINE_VARIABLE = "SWARMLET_BUILD_ENGINE"
PROBE_TIMEOUT_S = 30.0
_PROBES = {
    "docker": ("version", "--format", "{{.Server.Os}}/{{.Server.Arch}}"),
    "podman": ("info", "--format", "{{.Version.OsArch}}"),
}
"""Each prints the engine's platform, and fails if its daemon or virtual machine is not running."""


class LocalEngine(NamedTuple):
    """A working container engine on this machine."""

    name: str
    platform: str

    @contextmanager
    def build(self, context: BuildContext, platform: str, show: Callable[[str], None]) -> Iterator[Path]:
        """Build an image, pass each line of output to `show`, and yield the image's archive. Raises `ActionFailed`."""
        spec, is_podman = context.spec, self.name == "podman"
        # Secrets from variables need files, which should not be on a disk.
        memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # nosec B108 # a private directory is made there
        with (
            tempfile.TemporaryDirectory(prefix="swarmlet-build-") as scratch,
            tempfile.TemporaryDirectory(prefix="swarmlet-build-", dir=memory) as private,
            tempfile.TemporaryFile() as packed,
        ):
            id_file, archive = Path(scratch, "id"), Path(scratch, "image.tar")
            # The tag protects the image, and with it the cache, from the engine's own pruning.
            options = [f"--file={PACKED_DOCKERFILE}", f"--iidfile={id_file}", f"--tag={spec.repository}", "--force-rm"]
            options += [f"--build-arg={name}={value}" for name, value in context.args.items()]
            options += [f"--label={name}={value}" for name, value in spec.labels.items()]
            for index, (id_, secret) in enumerate(context.read_secrets().items()):
                Path(private, str(index)).write_bytes(secret)
                options.append(f"--secret=id={id_},src={private}/{index}")
            switches = {
                f"--target={spec.target}": spec.target,
                f"--platform={platform}": platform not in ("", self.platform),
                "--no-cache": spec.no_cache,
                "--pull-always" if is_podman else "--pull": spec.pull,
                "--format=docker": is_podman,  # the OCI format has no HEALTHCHECK
                "--layers": is_podman,
            }
            options += [option for option, is_set in switches.items() if is_set]
            context.pack(packed, context.dockerfile_for_podman(platform) if is_podman else context.dockerfile)
            self._run(["build", *options, "-"], packed.fileno(), scratch, show)
            save = ["save", "--quiet"] if is_podman else ["save"]
            self._run([*save, f"--output={archive}", id_file.read_text().strip()], subprocess.DEVNULL, scratch, show)
            yield archive

    def _run(self, arguments: list[str], stdin: int, folder: str, show: Callable[[str], None]) -> None:
        # With an attestation, Docker's result is an index whose id differs with every build.
        environment = {**os.environ, "BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
        pipe, command = subprocess.PIPE, [self.name, *arguments]
        with subprocess.Popen(  # nosec B603
            command, stdin=stdin, stdout=pipe, stderr=subprocess.STDOUT, cwd=folder, env=environment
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
