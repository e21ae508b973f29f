"""Five real applications are installed from templates of both formats, used over HTTPS, updated and restored.

The images are built from packages, and served under the public images' names. The templates are those in
`applications/templates`. To use the public ones, set SWARMLET_COOLIFY_TEMPLATES and SWARMLET_DOKPLOY_TEMPLATES to their
repositories or to copies of them.
"""

import http.client
import json
import os
import re
import shutil
import ssl
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from lab import conda_tools, scanners
from lab.cluster import ApiFailure, Cluster, cluster, eventually
from lab.debian_programs import unpack_from_suite, unpack_programs
from lab.published_programs import publish, read_program
from lab.upstream import Upstream
from lab.workspace import run
from swarmlet.cli.failures import RISK_STATUS
from tests.system.databases import host_of, image_store, output
from tests.system.test_updates import GITEA

pytestmark = [pytest.mark.full, pytest.mark.timeout(1200)]

TEMPLATES = Path(__file__).parent / "applications/templates"
WITHIN_S = 400.0
ANY_CERTIFICATE = ssl._create_unverified_context()  # the cluster's own CA has signed it


class Application(ABC):
    """An application whose stack and main service have its template's name, and which can store named things."""

    template: str
    image: str
    script: str

    def __init__(self, lab: Cluster, upstream: Upstream) -> None:
        self.lab = lab
        self.upstream = upstream
        self.format, _, self.name = self.template.partition("/")
        self.installation = ""
        """The output of `template install`."""
        self._logins: dict[str, str] = {}

    @abstractmethod
    def read_release(self, number: int) -> dict[str, bytes]:
        """Return the programs of the first or the second release."""

    @abstractmethod
    def write(self, name: str) -> None: ...

    @abstractmethod
    def read(self) -> set[str]: ...

    def cli(self, *argv: str, check: bool = True) -> Any:
        done = self.lab.agents[0].cli(*argv, check=check, timeout_s=WITHIN_S)
        print("$ swarmlet", *argv, f"\n{output(done)}")  # noqa: T201  # shown if the test fails
        return done

    def publish(self, number: int) -> None:
        files = read_program(Path(str(shutil.which("curl"))), "curl") | self.read_release(number)
        publish(self.upstream, self.image, f"echo {number} >/tmp/release\n{self.script}", files, starts=True)

    def install(self) -> None:
        source = os.environ.get(f"SWARMLET_{self.format.upper()}_TEMPLATES", str(TEMPLATES))
        done = self.cli("template", "install", self.template, f"--from={source}", f"--domain={self.name}.test")
        self.installation = done.stderr

    def find_login(self, variable: str) -> str:
        """Return a generated value in the way that the installation has told the user."""
        if variable not in self._logins:
            (name,) = re.findall(rf"(?m)^  (\w+):.* {variable} in {self.name}", self.installation)
            stored = json.loads(self.cli("env", "ls", "--stack", self.name, "--reveal", "-o", "json").stdout)
            self._logins[variable] = {item["name"]: item["value"] for item in stored}[name]
        return self._logins[variable]

    def read_running_release(self) -> int:
        return int(self.cli("exec", f"{self.name}.{self.name}", "cat", "/tmp/release").stdout)

    def request(self, method: str, path: str, body: object = None, authorization: str = "") -> str:
        headers = {"Host": f"{self.name}.test", "Content-Type": "application/json"}
        headers |= {"Authorization": authorization} if authorization else {}
        with closing(http.client.HTTPSConnection(self.lab.addresses[0], timeout=60, context=ANY_CERTIFICATE)) as https:
            https.request(method, path, None if body is None else json.dumps(body), headers)
            response = https.getresponse()
            text = response.read().decode()
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise ApiFailure(response.status, text)
        return text

    def wait_until_it_has(self, *names: str) -> None:
        eventually(f"{self.name} has exactly {names}", lambda: self.read() == set(names), WITHIN_S, 0.5)


def format_login(user: str, password: str) -> str:
    return f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"


class Gitea(Application):
    template, image, script = "coolify/gitea", "gitea/gitea:latest", GITEA
    login = format_login("ada", "sesame-789")  # the script creates this user, in place of the page for the first visit

    def read_release(self, number: int) -> dict[str, bytes]:
        files = read_program(Path(str(shutil.which("git"))), "git") | {"usr/bin/env": scanners.BUSYBOX.read_bytes()}
        return files | read_program(conda_tools.install("gitea1.25.4" if number == 1 else "gitea"), "gitea")

    def write(self, name: str) -> None:
        self.request("POST", "/api/v1/user/repos", {"name": name}, self.login)

    def read(self) -> set[str]:
        return {item["name"] for item in json.loads(self.request("GET", "/api/v1/user/repos", None, self.login))}


class Miniflux(Application):
    template, image = "coolify/miniflux", "miniflux/miniflux:latest"
    script = "LISTEN_ADDR=0.0.0.0:8080 exec miniflux"

    def read_release(self, number: int) -> dict[str, bytes]:
        return read_program(unpack_from_suite("miniflux", "trixie") / "usr/bin/miniflux", "miniflux")

    def write(self, name: str) -> None:
        self._call("POST", {"title": name})

    def read(self) -> set[str]:
        return {category["title"] for category in json.loads(self._call("GET"))} - {"All"}

    def _call(self, method: str, body: object = None) -> str:
        login = format_login(self.find_login("ADMIN_USERNAME"), self.find_login("ADMIN_PASSWORD"))
        return self.request(method, "/v1/categories", body, login)


class Meilisearch(Application):
    template, image = "coolify/meilisearch", "getmeili/meilisearch:latest"
    script = "cd /meili_data; exec meilisearch --http-addr 0.0.0.0:7700"

    def read_release(self, number: int) -> dict[str, bytes]:
        return read_program(conda_tools.install("meilisearch"), "meilisearch")

    def write(self, name: str) -> None:
        with pytest.raises(ApiFailure, match="401"):
            self.request("POST", "/indexes", {"uid": name})
        self._call("POST", {"uid": name})

    def read(self) -> set[str]:
        return {index["uid"] for index in json.loads(self._call("GET"))["results"]}

    def _call(self, method: str, body: object = None) -> str:
        return self.request(method, "/indexes", body, f"Bearer {self.find_login('MEILI_MASTER_KEY')}")


class Ntfy(Application):
    template, image, script = "dokploy/ntfy", "binwiederhier/ntfy:latest", 'exec ntfy "$@"'

    def read_release(self, number: int) -> dict[str, bytes]:
        return read_program(conda_tools.install("ntfy2.17" if number == 1 else "ntfy2.21"), "ntfy")

    def write(self, name: str) -> None:
        self.request("POST", "/", {"topic": "news", "message": name})

    def read(self) -> set[str]:
        return {json.loads(line)["message"] for line in self.request("GET", "/news/json?poll=1").splitlines()}


class Prometheus(Application):
    """Prometheus writes by itself. A name stands for the next sample that it takes."""

    template, image, script = "dokploy/prometheus", "prom/prometheus:latest", 'exec prometheus "$@"'

    def __init__(self, lab: Cluster, upstream: Upstream) -> None:
        super().__init__(lab, upstream)
        self._times: dict[str, float] = {}

    def read_release(self, number: int) -> dict[str, bytes]:
        return read_program(unpack_programs("usr/bin", "prometheus", "promtool") / "prometheus", "prometheus")

    def install(self) -> None:
        self.cli("image", "pull", f"docker.io/{self.image}")  # or the host's own stand-in of this name would run
        super().install()

    def write(self, name: str) -> None:
        earlier_times = self._list_sample_times()
        new_times = eventually("a sample is taken", lambda: self._list_sample_times() - earlier_times, WITHIN_S, 0.5)
        self._times[name] = max(new_times)

    def read(self) -> set[str]:
        times = self._list_sample_times()
        return {name for name, time in self._times.items() if time in times}

    def _list_sample_times(self) -> set[float]:
        times = set()
        for series in json.loads(self.request("GET", "/api/v1/query?query=up%5B1h%5D"))["data"]["result"]:
            times |= {time for time, _ in series["values"]}
        return times


@pytest.fixture(scope="module")
def lab() -> Iterator[tuple[Cluster, Upstream]]:
    for program in ("gitea", "gitea1.25.4", "meilisearch", "ntfy2.17", "ntfy2.21"):
        if reason := conda_tools.why_unavailable(program):
            pytest.skip(reason)
    with cluster(1, "podman", image_store()) as hosts:
        hosts.policy_level = None
        upstream = Upstream(hosts, other_registry="ghcr.io")
        podman = host_of(hosts.agents[0]).local_podman()
        context = hosts.workspace.path / "postgres"
        context.mkdir()
        (context / "Containerfile").write_text("FROM docker.io/library/postgres:17\nLABEL stands-in-for=16\n")
        run(*podman, "build", "--pull=never", "--tag=docker.io/library/postgres:16-alpine", str(context), timeout_s=300)
        hosts.start(timeout_s=60)
        yield hosts, upstream


@pytest.mark.parametrize("kind", [Miniflux, Ntfy, Gitea, Meilisearch, Prometheus])
def test_an_application_is_installed_used_updated_and_restored(
    lab: tuple[Cluster, Upstream], kind: type[Application], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    application = kind(*lab)
    stack = application.name
    application.publish(1)
    monkeypatch.chdir(tmp_path)

    application.install()
    application.wait_until_it_has()
    application.write("before")
    application.wait_until_it_has("before")

    # The folder is an ordinary project.
    assert application.cli("plan", "--file", f"{stack}/compose.yaml", "--detailed-exitcode").returncode == 0

    application.publish(2)
    updated = application.cli("update", stack, "--apply", check=False)
    if updated.returncode == RISK_STATUS:
        risks = application.lab.agents[0].get(f"/v1/stacks/{stack}/deployments/2")["risks"]
        updated = application.cli("approve", stack, "2", *(f"--accept-risk={risk['id']}" for risk in risks))
    assert updated.returncode == 0 and application.read_running_release() == 2
    application.wait_until_it_has("before")
    application.write("after")
    application.wait_until_it_has("before", "after")

    application.cli("restore", stack, "--before", "2", "--yes")
    assert application.read_running_release() == 1
    application.wait_until_it_has("before")

    # The volumes outlast the stack, and only the first passwords open them.
    application.cli("rm", stack, "--yes", "--force")
    if kind is Miniflux:
        shutil.rmtree(stack)
        application.publish(1)  # the second release was undone, and would be held
        application.install()
        application.wait_until_it_has("before")
        application.cli("rm", stack, "--yes", "--force")
