"""A worker resolves and reads a private upstream image through a voter. Both are real agents in this process."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.ports import a_free_address, a_free_port
from lab.registry import PASSWORD, USERNAME, registry
from lab.signing import OTHER_KEY, Repository, public_pem
from swarmlet.agent.agent import Agent
from swarmlet.cluster.identity.bootstrap import bootstrap_cluster
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.catalog.queries import find_image
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.signing.signatures import ImageUnverified
from swarmlet.features.images.upstream.logins import build_login, find_login
from swarmlet.main.agent_process import join_if_needed
from swarmlet.main.features import load_features
from swarmlet.model.identity import NodeRole
from swarmlet.model.spec import ServiceMode, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.node.config import Config
from swarmlet.node.config.loader import ConfigFile
from swarmlet.node.registries.errors import ImageNotFound, UpstreamDenied, UpstreamUnavailable
from swarmlet.workloads.controllers.stacks.commands import build_deploy

pytestmark = pytest.mark.cluster
CONFIG = """
name = "{name}"
address = "{address}"
data_dir = "{directory}/{name}/data"
api.listen = "{api}"
runtime.kind = "process"
"""


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_a_worker_uses_a_private_registry_through_a_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def configure(name: str, address: object, more: str = "") -> Config:
        text = CONFIG.format(name=name, address=address, api=a_free_address(), directory=tmp_path) + more
        return Config.parse(ConfigFile(tmp_path / "node.toml", text))

    async def run(config: Config) -> None:
        await join_if_needed(config, stops[config.name])
        async with Agent.open(config, None, load_features()) as agents[config.name]:
            await agents[config.name].run(stops[config.name])

    agents, stops = dict[str, Agent](), {"voter": asyncio.Event(), "worker": asyncio.Event()}
    first, port = configure("voter", voter_address := a_free_address()), a_free_port()
    terms = [JoinTokenOptions(NodeRole.NODE, ttl_s=600, uses=1)]
    (token,) = await asyncio.to_thread(bootstrap_cluster, first.data_dir, first.cluster, "voter", terms)
    second = configure("worker", a_free_address(), f'join = ["{voter_address}"]\njoin_token = "{token}"\n')
    with registry(tmp_path, port=port) as (address, settings):
        used, unused = Repository(address), Repository(address)
        used.sign_as_bundle()
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(settings))
    monkeypatch.setenv("no_proxy", "*")

    with registry(tmp_path, port=port, needs_login=True):
        async with asyncio.TaskGroup() as group:
            voting, _ = group.create_task(run(first)), group.create_task(run(second))
            await until(lambda: len(agents) == 2 and len(agents["worker"].cluster.state.nodes) == 2)
            voter, worker, images = (
                agents["voter"].cluster,
                agents["worker"].cluster,
                agents["worker"].context.get(ImageServices),
            )
            async with asyncio.timeout(60):
                # A login rewrites the data key, so it can conflict with the leader's writes. The API retries too.
                while not find_login(voter.state, voter.vault, address):
                    await voter.consensus.submit(build_login(voter.state, voter.vault, address, USERNAME, PASSWORD))
            web = ServiceSpec(name="web", mode=ServiceMode.GLOBAL, template=TaskTemplate(image=f"{used.name}:1"))
            await voter.consensus.submit(build_deploy(voter.state, StackSpec(name="shop", services={"web": web}), 0))
            await until(lambda: worker.state.tasks_on(worker.node_id))

            resolved = await images.resolver.resolve(f"{used.name}:1")

            assert resolved.name == used.pinned and find_image(worker.state, used.pinned)
            layer = resolved.manifest.blobs[-1].digest
            assert compute_digest(await images.distributor.read_bytes(used.name, layer)) == layer
            assert find_login(worker.state, worker.vault, address) is None
            with pytest.raises(UpstreamDenied, match="no service"):
                await images.resolver.resolve(f"{unused.name}:1")
            with pytest.raises(ImageNotFound):
                await images.resolver.resolve(f"{used.name}:2")
            await images.resolver.verify_signature(used.pinned, public_pem())
            with pytest.raises(ImageUnverified, match="no signature matches"):
                await images.resolver.verify_signature(used.pinned, public_pem(OTHER_KEY))

            stops["voter"].set()
            await voting

            assert (await images.resolver.resolve(used.pinned)).name == used.pinned
            await images.resolver.verify_signature(used.pinned, public_pem())
            with pytest.raises(UpstreamUnavailable, match="no voter"):
                await images.resolver.resolve(f"{used.name}:1")
            stops["worker"].set()
