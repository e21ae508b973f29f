"""A real upstream registry, the host settings that trust it, and an agent that deploys from it."""

import json
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import lab.registry
from lab.registry import INSECURE
from lab.signing import Repository
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import build_write
from tests.api.access.access_builders import GuardedApi, a_guarded_api
from tests.api.api_builders import NODE, TOKEN


def registry(folder: Path, *, port: int = 0, needs_login: bool = False) -> AbstractContextManager[tuple[str, Path]]:
    """Return `lab.registry.registry`, or skip the test: without root, `scripts/test` cannot install the program."""
    if shutil.which("docker-registry") is None:
        pytest.skip("needs a registry: apt-get install docker-registry")
    return lab.registry.registry(folder, port=port, needs_login=needs_login)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with registry(tmp_path_factory.mktemp("registry")) as (address, _):
        yield address


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory with this host's registries.conf and auth.json."""
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(tmp_path / "registries.conf"))
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
    monkeypatch.setenv("no_proxy", "*")
    return tmp_path


@pytest.fixture
def repository(served: str, settings: Path) -> Repository:
    (settings / "registries.conf").write_text(INSECURE.format(address=served))
    return Repository(served)


class Deployer:
    """Deploys the service `web` through a real agent's API. No task runs."""

    def __init__(self, api: GuardedApi) -> None:
        self.api, self.agent = api, api.agent

    @property
    def state(self) -> ClusterState:
        return self.agent.consensus.replica.state

    def report(self, **facts: Any) -> None:
        """Publish the node's facts. By default it runs Podman on x86."""
        usual = {"name": "node1", "version": "0", "runtime": "podman", "architecture": "x86_64"}
        self.agent.membership.publish(FACTS_KEY, NodeFacts(**usual | facts, cpus=8, memory_bytes=2**33))

    async def send(
        self, image: str, line: str = "PUT /v1/stacks/shop", token: str = TOKEN, *, pulls: bool = False, **keys: object
    ) -> tuple[int, Any]:
        compose = json.dumps({"services": {"web": {"image": image, **keys}}})
        status, text = await self.api.ask(token, line, json={"compose": compose, "pulls": pulls})
        return status, json.loads(text)

    async def deploy(self, image: str, warning: str = "", token: str = TOKEN, **keys: Any) -> TaskTemplate:
        """Deploy, check that exactly the expected warning is given, and return the stored template."""
        status, reply = await self.send(image, token=token, **keys)
        assert status == 200, reply
        warnings = [text for text in reply["warnings"] if "swarmlet image scan" not in text]  # no scanner runs here
        assert [warning in text for text in warnings] == [True] * bool(warning), warnings
        return self.state.services["shop.web"].value.spec.template

    async def refusal(self, image: str, token: str = TOKEN, **keys: Any) -> str:
        status, reply = await self.send(image, token=token, **keys)
        assert 400 <= status < 500, reply
        return str(reply["detail"])

    async def change(self, line: str, **body: object) -> None:
        status, text = await self.api.ask(TOKEN, line, json=body or None)
        assert status == 200, text


@asynccontextmanager
async def a_deployer(directory: Path) -> AsyncIterator[Deployer]:
    async with a_guarded_api(directory / "agent") as api:
        await api.agent.consensus.submit(
            build_write(Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=0), None)
        )
        deployer = Deployer(api)
        deployer.report()
        yield deployer


@pytest.fixture
async def deployer(settings: Path) -> AsyncIterator[Deployer]:
    async with a_deployer(settings) as created:
        yield created
