"""Real applications in two releases each, and a client that records the writes that they acknowledge.

Every write is a number, for which the application stores a file and a row. The Compose files are in
`applications/upgrades`, and only their `VERSION` changes between releases. All publish the same port, and run their
own images on one host, so that only this host has to build them.
"""

import http.client
import json
import shutil
import subprocess
import tempfile
import threading
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from lab import conda_tools
from lab.cluster import ApiFailure, Cluster, eventually
from lab.debian_programs import unpack_from_suite
from lab.workspace import run
from tests.system.databases import WITHIN_S, host_of

FILES = Path(__file__).parent / "applications/upgrades"
PORT = 8000
COMMAND_TIMEOUT_S = 900.0
RESPONSE_TIMEOUT_S = 30.0
WRITE_PAUSE_S = 0.2


class Application(ABC):
    """A stack whose service `web` is replaced by a release that converts or destroys its data."""

    old_version = "1"
    new_version = "2"

    def __init__(self, lab: Cluster, stack: str, file: str) -> None:
        self.cluster = lab
        self.stack = stack
        self.acknowledged: set[int] = set()
        self._file = FILES / file
        self._numbers = count(1)

    @abstractmethod
    def build(self, version: str) -> None:
        """Build the image of a release."""

    @abstractmethod
    def store(self, number: int) -> None:
        """Store a file whose content is the number, and its row."""

    @abstractmethod
    def fetch_files(self) -> Mapping[int, str | None]:
        """Return the content of each row's file, or None if the file is missing."""

    def install(self) -> None:
        """Deploy the old release."""
        self.deploy(self.old_version)

    def cli(self, *argv: str, check: bool = True, **variables: str) -> subprocess.CompletedProcess[str]:
        agent = self.cluster.agents[0]
        done = agent.cli(*argv, check=check, timeout_s=COMMAND_TIMEOUT_S, environment=variables)
        print("$ swarmlet", *argv, f"\n{done.stdout}{done.stderr}")  # noqa: T201  # shown if the test fails
        return done

    def deploy(self, version: str, *options: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        self.build(version)
        return self.cli("deploy", self.stack, "--file", str(self._file), *options, check=check, VERSION=version)

    def get(self, path: str = "") -> Any:
        return self.cluster.agents[0].get(f"/v1/stacks/{self.stack}{path}?consistency=linearizable")

    def list_running_versions(self, stack: str = "") -> list[str]:
        """Return the image tag of each running container of `web`, as its engine reports it."""
        tags = []
        for task in self.cluster.tasks(f"{stack or self.stack}.web"):
            agent = next(agent for agent in self.cluster.agents if agent.name == task["node"])
            label = f"--filter=label=io.swarmlet.task={task['id']}"
            images = run(*host_of(agent).podman(), "ps", label, "--format={{.Image}}")
            tags += [image.rpartition(":")[2] for image in images.split()]
        return tags

    def request(self, method: str, path: str, body: str | None = None, headers: Mapping[str, str] = {}) -> str:
        with closing(http.client.HTTPConnection(self.cluster.addresses[0], PORT, RESPONSE_TIMEOUT_S)) as connection:
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise ApiFailure(response.status, text)
        return text

    def write(self) -> int:
        """Write the next number once, and return it if the application has acknowledged it."""
        number = next(self._numbers)
        self.store(number)
        self.acknowledged.add(number)
        return number

    def read(self) -> set[int]:
        """Return the numbers of all rows, after checking that each has its file."""
        return check_files(self.fetch_files())

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Keep writing during a block, which begins once some writes have been acknowledged."""
        stop = threading.Event()

        def write_until_stopped() -> None:
            while not stop.wait(WRITE_PAUSE_S):
                with suppress(OSError, http.client.HTTPException, ApiFailure):
                    self.write()

        writer = threading.Thread(target=write_until_stopped)
        writer.start()
        try:
            self.wait_for_writes(10)
            yield
        finally:
            stop.set()
            writer.join()

    def wait_for_writes(self, write_count: int) -> None:
        """Wait until so many more writes have been acknowledged."""
        expected_count = len(self.acknowledged) + write_count
        eventually("writes are acknowledged", lambda: len(self.acknowledged) >= expected_count, WITHIN_S, 0.1)

    def build_image(self, tag: str, files: Sequence[Path], instructions: str) -> None:
        """Add files to the stand-in for Python's image, unless the host already has the result."""
        podman = host_of(self.cluster.agents[-1]).local_podman()
        if run(*podman, "images", "--quiet", tag, check=False).strip():
            return
        with tempfile.TemporaryDirectory(dir=self.cluster.workspace.path) as context:
            for file in files:
                shutil.copy(file, context)
            Path(context, "Containerfile").write_text(f"FROM docker.io/library/python:3\n{instructions}")
            options = ("--pull=never", "--layers=false", f"--tag={tag}")
            run(*podman, "build", *options, context, timeout_s=COMMAND_TIMEOUT_S)


class Shop(Application):
    """Django. The migration of the second release changes the schema, the rows and the files."""

    def build(self, version: str) -> None:
        instructions = f"""
            WORKDIR /app
            COPY shop.py .
            COPY __init__.py initial.py {"" if version == self.old_version else "destructive.py"} store/migrations/
            ENV RELEASE={version}
            CMD ["gunicorn", "--bind", ":8000", "shop"]
        """
        files = [FILES / "shop/shop.py", *FILES.glob("shop/migrations/*.py")]
        self.build_image(f"localhost/shop:{version}", files, instructions)

    def store(self, number: int) -> None:
        self.request("PUT", f"/customers/{number}", str(number))

    def fetch_files(self) -> Mapping[int, str | None]:
        return parse_customers(self.request("GET", "/customers"))


class Gitea(Application):
    """Gitea with a repository, and a package to which each write adds a file."""

    def build(self, version: str) -> None:
        git = shutil.which("git")
        assert git is not None
        instructions = f"""
            COPY gitea git start-gitea /usr/bin/
            COPY git /usr/bin/git-upload-pack
            COPY git /usr/bin/git-receive-pack
            ENV RELEASE={version}
            CMD ["start-gitea"]
        """
        program = "gitea1.25.4" if version == "1.25.4" else "gitea"
        files = [conda_tools.install(program), Path(git), FILES / "gitea/start-gitea"]
        self.build_image(f"localhost/gitea:{version}", files, instructions)

    def install(self) -> None:
        super().install()
        self.create_repository()

    def create_repository(self) -> None:
        self._call("POST", "/api/v1/user/repos", json.dumps({"name": "notes", "auto_init": True}))

    def store(self, number: int) -> None:
        self._call("PUT", f"/api/packages/ada/generic/numbers/1/{number}", str(number))

    def fetch_files(self) -> Mapping[int, str | None]:
        assert "# notes" in self.request("GET", "/api/v1/repos/ada/notes/raw/README.md")
        rows = json.loads(self._call("GET", "/api/v1/packages/ada/generic/numbers/1/files"))
        numbers = [int(row["name"]) for row in rows]
        return {number: self.request("GET", f"/api/packages/ada/generic/numbers/1/{number}") for number in numbers}

    def _call(self, method: str, path: str, body: str | None = None) -> str:
        credentials = b64encode(b"ada:sesame-789").decode()
        headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        return self.request(method, path, body, headers)


class Ntfy(Application):
    """ntfy, to which each write publishes a message with an attachment.

    A tag may end with a fault: the `slim` image cannot find the health check's program, and the `fragile` one crashes
    after `poison`.
    """

    old_version = "2.17"
    new_version = "2.21"

    def build(self, version: str) -> None:
        number, _, fault = version.partition("-")
        instructions = f"""
            COPY ntfy crash-on-poison /usr/bin/
            ENTRYPOINT ["/usr/bin/{"crash-on-poison" if fault == "fragile" else "ntfy"}"]
            {"ENV PATH=/usr/bin" if fault == "slim" else ""}
        """
        files = [conda_tools.install(f"ntfy{number}"), FILES / "ntfy/crash-on-poison"]
        self.build_image(f"localhost/ntfy:{version}", files, instructions)

    def store(self, number: int) -> None:
        self.request("PUT", "/news", str(number), {"Filename": str(number)})

    def fetch_files(self) -> Mapping[int, str | None]:
        files = {}
        for line in self.request("GET", "/news/json?poll=1").splitlines():
            message = json.loads(line)
            files[int(message["attachment"]["name"])] = self.request("GET", f"/file/{message['id']}")
        return files

    def poison(self) -> None:
        self.request("PUT", "/poison", "crash")


class Miniflux(Application):
    """Miniflux from two Debian releases. It has no files, so each write adds a category named after the number."""

    old_version = "trixie"
    new_version = "sid"

    def build(self, version: str) -> None:
        program = unpack_from_suite("miniflux", version) / "usr/bin/miniflux"
        instructions = """
            COPY miniflux /usr/bin/
            ENV LISTEN_ADDR=0.0.0.0:8080
            USER nobody
            CMD ["miniflux"]
        """
        self.build_image(f"localhost/miniflux:{version}", [program], instructions)

    def store(self, number: int) -> None:
        self._call("POST", json.dumps({"title": str(number)}))

    def fetch_files(self) -> Mapping[int, str | None]:
        titles = [category["title"] for category in json.loads(self._call("GET"))]
        return {int(title): title for title in titles if title.isdigit()}

    def _call(self, method: str, body: str | None = None) -> str:
        credentials = b64encode(b"ada:sesame-789").decode()
        return self.request(method, "/v1/categories", body, {"Authorization": f"Basic {credentials}"})


def parse_customers(text: str) -> dict[int, str | None]:
    return {int(number): photo for number, photo in json.loads(text).items()}


def check_files(files: Mapping[int, str | None]) -> set[int]:
    """Return the numbers of the rows, after checking that each has its file."""
    damaged = {number: content for number, content in files.items() if content != str(number)}
    assert not damaged, "rows lack their files"
    return set(files)
