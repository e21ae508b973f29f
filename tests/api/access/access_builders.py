"""A voter's API as an agent serves it, with a real CA, and helpers for sending requests to it."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.server import create_api_app, serve_api
from swarmlet.cluster.identity.api_certificates import ApiCertificates
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.roots import build_new_root_ca, build_root_retirement
from swarmlet.cluster.pki.trust_file import load_trust_bundle
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.main.features import load_routes
from swarmlet.model.ids import Address, NodeId
from swarmlet.node.config import ApiSettings
from tests.api.api_builders import ANY_PORT, NODE, TOKEN, a_single_node_agent

WITHIN_S = 30.0


@dataclass
class GuardedApi:
    agent: AgentContext
    app: web.Application
    address: Address
    session: aiohttp.ClientSession
    trust: TrustStore
    vault: Vault
    own_names: list[str]
    addresses: dict[NodeId, Address]
    """The addresses of other nodes."""

    async def ask(self, token: str | None, line: str, **options: Any) -> tuple[int, str]:
        """Send a request and return its status and body. `line` is the method and path."""
        async with await self.open(token, line, **options) as response:
            return response.status, await response.text(errors="replace")

    async def open(self, token: str | None, line: str, **options: Any) -> aiohttp.ClientResponse:
        headers = ({"Authorization": f"Bearer {token}"} if token else {}) | options.pop("headers", {})
        return await self.session.request(*line.split(), headers=headers, **options)

    async def issue(self, role: str, *stacks: str, name: str = "", **more: Any) -> str:
        """Issue a token, or a client certificate if `csr` is given."""
        expected = {"name": name or role, "role": role, "stacks": stacks, **more}
        line = f"POST /v1/access/{'certificates' if 'csr' in more else 'tokens'}"
        async with await self.open(TOKEN, line, json=expected) as response:
            assert response.status == 200, await response.text()
            return str((await response.json())["credential"])

    async def deploy(self, token: str, stack: str, service: str = "", rest: str = "") -> tuple[int, str]:
        compose = f"services:\n  web: {{image: 'web:1', {service}}}\n{rest}"
        return await self.ask(token, f"PUT /v1/stacks/{stack}", json={"compose": compose})

    async def raw(self, token: str, line: str, *headers: str) -> int:
        """Send a request verbatim, without a client library's normalization, and return its status."""
        reader, writer = await asyncio.open_connection(*self.address)
        with closing(writer):
            lines = (f"{line} HTTP/1.1", "Host: localhost", f"Authorization: Bearer {token}", *headers, "", "")
            writer.write("\r\n".join(lines).encode())
            return int((await asyncio.wait_for(reader.readline(), WITHIN_S)).split()[1])

    async def rotate(self) -> None:
        """Rotate the root CA."""
        consensus = self.agent.consensus
        state = consensus.replica.state
        await consensus.submit(build_new_root_ca(state, self.vault, time.time()))
        if (retired := build_root_retirement(state, (), time.time() + 1)) is not None:
            await consensus.submit(retired)
        self.trust.update_from_state(state)


@asynccontextmanager
async def a_guarded_api(
    directory: Path, connections: int = 64, requests_per_s: float = 0.0, **settings: Any
) -> AsyncIterator[GuardedApi]:
    address, names, addresses = a_free_address(), ["127.0.0.1"], {}
    async with (
        a_single_node_agent(directory) as agent,
        PeerNetwork(
            NODE,
            NodeCredentials(NodeKey.load_or_create(directory), load_trust_bundle(directory), PeerAuthorizer()),
            ANY_PORT,
            lambda _: None,
            a_connection_budget(),
            hooks=TRUSTING_HOOKS,
        ) as network,
    ):
        trust, vault = TrustStore(directory), agent.vault
        issuer = ApiCertificates(agent.consensus, network, trust, vault, lambda: names, addresses.get)
        tls = ApiTls(ApiSettings().model_copy(update=settings), lambda: agent.consensus.replica.state, issuer)
        app = create_api_app(agent, TOKEN, load_routes(), tls, requests_per_s)
        app[NETWORK] = network
        app.router.add_get("/forgotten", _without_a_permission)
        async with (
            serve_api(app, address, None, DescriptorQuota("API", connections), MemoryBudget()) as open_api,
            aiohttp.ClientSession(f"http://{address}", timeout=aiohttp.ClientTimeout(WITHIN_S)) as session,
        ):
            open_api()
            yield GuardedApi(agent, app, address, session, trust, vault, names, addresses)


async def _without_a_permission(_request: web.Request) -> web.Response:
    return web.Response()
