"""A private Podman engine for tests, with its own storage, network config and socket, fully removed afterwards.

- The machine's own Podman state is never read or written. Storage, run and temporary directories, network configuration
  and `/run` (a tmpfs in a private mount namespace) belong to this engine. A small process holds that namespace, because
  containers outlive a killed service.
- The service is killed by pid after its containers have been removed through it. Otherwise their monitors (conmon)
  would outlive it.
- If it cannot run (no root, no Podman), `missing()` gives the reason and the fix.

No registry is needed: the test image is a tar of the static busybox with a link for each applet.
"""

import contextlib
import io
import os
import shutil
import signal
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import requests
from podman import PodmanClient
from podman.errors import PodmanError

from lab.hosts import MOUNT_EMPTY
from lab.workspace import kill_monitored
from swarmlet.node.runtime.podman.client import LocalPodmanClient
from swarmlet.node.runtime.podman.runtime import SUBORDINATE_IDS

TEST_IMAGE = "localhost/swarmlet-test:1"
BUSYBOX = Path("/bin/busybox")
START_DEADLINE_S = 30.0
STOP_DEADLINE_S = 20.0

# Use runc because crun 1.8 rejects hybrid cgroups. Set ulimits because root without CAP_SYS_RESOURCE cannot raise its
# own. Use a fixed hosts file because each machine's differs.
CONTAINERS_CONF = """\
[containers]
base_hosts_file = "{hosts}"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
events_logger = "file"
"""

KNOWN_TO_THE_HOST = "printer"
"""A name in the engine's hosts file."""

HOW_TO_GET_THEM = "apt-get install podman runc netavark aardvark-dns busybox-static conmon catatonit"


def missing() -> str:
    """Return why no engine can be started here, or an empty string if one can."""
    if os.geteuid() != 0:
        return "needs root: run the tests as root to have the Podman runtime tested"
    absent = [tool for tool in ("podman", "runc", "conmon", "unshare", "nsenter") if shutil.which(tool) is None]
    if not BUSYBOX.exists():
        absent.append(str(BUSYBOX))
    return f"needs {', '.join(absent)}: {HOW_TO_GET_THEM}" if absent else ""


@dataclass(slots=True)
class PodmanService:
    """One `podman system service`, which can be killed and started again while its containers run."""

    folder: Path
    net_namespace: Path | None = None
    """A named network namespace (`/run/netns/NAME`) for the engine and its containers; None: the machine's."""
    process: subprocess.Popen[bytes] | None = None
    holder: subprocess.Popen[bytes] | None = None

    @property
    def socket_path(self) -> Path:
        return self.folder / "podman.sock"

    @property
    def url(self) -> str:
        return f"unix://{self.socket_path}"

    def start(self) -> None:
        """Start the service and return once it answers."""
        self.folder.mkdir(parents=True, exist_ok=True)
        conf = self.folder / "containers.conf"
        hosts = self.folder / "hosts"
        hosts.write_text(f"192.0.2.7 {KNOWN_TO_THE_HOST}\n")
        runc = os.environ.get("SWARMLET_TEST_RUNC")
        conf.write_text(
            CONTAINERS_CONF.format(hosts=hosts) + (f'[engine.runtimes]\nrunc = ["{runc}"]\n' if runc else "")
        )
        self._hold_namespace()
        with (self.folder / "service.log").open("ab") as log:
            self.process = subprocess.Popen(
                [*self.local_podman(), "system", "service", "--time=0", self.url],
                env={**os.environ, "CONTAINERS_CONF": str(conf)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        deadline = time.monotonic() + START_DEADLINE_S
        while not self._answers():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"podman did not start: {(self.folder / 'service.log').read_text()[-2000:]}")
            time.sleep(0.02)

    def client(self) -> PodmanClient:
        return PodmanClient(base_url=self.url, timeout=30)

    def has_ended(self) -> bool:
        """Return whether the service has ended, waiting for one that is about to."""
        try:
            if self.process is not None:
                self.process.wait(STOP_DEADLINE_S)
        except subprocess.TimeoutExpired:
            return False
        return True

    def kill(self) -> None:
        """Kill the engine and leave its containers running."""
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait(STOP_DEADLINE_S)
            self.process = None

    def lose_power(self, while_off: Callable[[], None] = lambda: None) -> None:
        """Simulate a power loss and reboot, so that no container exit is recorded."""
        self.kill()
        assert self.holder is not None
        self.holder.kill()
        self.holder.wait(STOP_DEADLINE_S)
        self.holder = None
        kill_monitored(self.folder)
        while_off()
        for lost in ("run", "tmp"):
            shutil.rmtree(self.folder / lost, ignore_errors=True)
        self.start()

    def close(self) -> None:
        """Remove all containers, end the service, and remove what it left on disk."""
        try:
            if self.process is None and self.holder is not None:
                self.start()
            if self.process is not None:
                self.remove_containers()
        finally:
            self.kill()
            if self.holder is not None:
                self.holder.kill()
                self.holder.wait(STOP_DEADLINE_S)
            shutil.rmtree(self.folder, ignore_errors=True)

    def remove_containers(self) -> None:
        with self.client() as client:
            for container in client.api.get("/containers/json", params={"all": True}).json():
                client.api.delete(
                    f"/containers/{container['Id']}", params={"force": True, "timeout": 0, "v": True}, timeout=30
                )

    def load_test_image(self) -> None:
        """Load busybox as `TEST_IMAGE`, with `sh`, `httpd`, `nc`, `sleep` and a `/www` directory to serve."""
        with self.client() as client:
            response = client.api.post(
                "/images/import",
                params={"reference": TEST_IMAGE, "changes": ["ENV PATH=/bin", 'CMD ["/bin/sleep", "3600"]']},
                data=pack_test_image(),
                headers={"Content-Type": "application/x-tar"},
                timeout=60,
            )
            response.raise_for_status()

    def build(self, name: str, *lines: str) -> str:
        """Build an image from the test image and these Dockerfile lines, and return its name."""
        image, remote = f"localhost/{name}", ("podman", "--remote", "--url", self.url)
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "Dockerfile").write_text("\n".join((f"FROM {TEST_IMAGE}", *lines)))
            build = [*remote, "build", "--format", "docker", "-t", image, folder]
            subprocess.run(build, check=True, capture_output=True)
        return image

    def _hold_namespace(self) -> None:
        if self.holder is not None:
            return
        enter = ["nsenter", f"--net={self.net_namespace}"] if self.net_namespace else []
        ids = self.folder / "subids"
        ids.write_text(f"{SUBORDINATE_IDS}\n")
        mounts = f"{MOUNT_EMPTY} && mount --bind {ids} /etc/subuid && mount --bind {ids} /etc/subgid"
        self.holder = subprocess.Popen(
            [*enter, "unshare", "-m", "sh", "-c", f"{mounts} && echo ready && exec sleep infinity"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self.holder.stdout is not None
        with self.holder.stdout as output:
            if output.readline() != b"ready\n":
                raise RuntimeError("no private mount namespace could be made: it needs CAP_SYS_ADMIN")

    def local_podman(self) -> list[str]:
        """Return the Podman command that uses this engine's storage without its service."""
        assert self.holder is not None
        folder = self.folder
        return [
            *("nsenter", f"--target={self.holder.pid}", "--mount", "--net"),
            *("podman", f"--root={folder}/root", f"--runroot={folder}/run", f"--tmpdir={folder}/tmp"),
            *(f"--network-config-dir={folder}/net", "--log-level=error"),
        ]

    def _answers(self) -> bool:
        try:
            with LocalPodmanClient(str(self.socket_path), timeout_s=60) as client:
                return bool(client.ping())
        except (requests.RequestException, PodmanError, OSError):
            return False


@contextlib.contextmanager
def podman_service(folder: Path, net_namespace: Path | None = None) -> Iterator[PodmanService]:
    """An engine with the test image loaded, removed at the end whatever happens."""
    service = PodmanService(folder, net_namespace)
    try:
        service.start()
        service.load_test_image()
        yield service
    finally:
        service.close()


def pack_test_image() -> bytes:
    """Return the only layer of `TEST_IMAGE`."""
    applets = subprocess.run([BUSYBOX, "--list"], capture_output=True, text=True, check=True).stdout.split()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for folder in ("bin", "tmp", "www", "etc"):
            archive.addfile(_entry(folder, tarfile.DIRTYPE, 0o1777 if folder == "tmp" else 0o755))
        program = BUSYBOX.resolve().read_bytes()
        _add(archive, "bin/busybox", program, 0o755)
        _add(archive, "etc/passwd", b"root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n", 0o644)
        _add(archive, "www/index.html", b"hello\n", 0o644)
        for applet in sorted(set(applets) - {"busybox"}):
            link = _entry(f"bin/{applet}", tarfile.SYMTYPE, 0o777)
            link.linkname = "busybox"
            archive.addfile(link)
    return buffer.getvalue()


def _entry(name: str, kind: bytes, mode: int) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(name)
    entry.type = kind
    entry.mode = mode
    return entry


def _add(archive: tarfile.TarFile, name: str, content: bytes, mode: int) -> None:
    entry = _entry(name, tarfile.REGTYPE, mode)
    entry.size = len(content)
    archive.addfile(entry, io.BytesIO(content))
