"""The HTTP API: its listeners, its TLS certificate, and forwarding from workers to voters."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import wait_for_event
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.access.browser_sessions import SESSIONS_FILE
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.connections import REQUEST_TIMEOUT_S
from swarmlet.api.route_modules import RouteModule
from swarmlet.api.routes import Routes
from swarmlet.api.server import ApiPort, create_api_app, serve_api
from swarmlet.cluster.identity.api_certificates import ApiCertificates
from swarmlet.cluster.transport import CannotListen
from swarmlet.model.spec import WILDCARD_ADDRESSES
from swarmlet.node.config import Config

LOCAL_NAMES = ("localhost", "127.0.0.1", "::1")
REBIND_INTERVAL_S = 10.0
CLOSING_GRACE_S = 1.0
"""How long other machines stay connected after the API is closed, so that the request that closes it gets a reply."""


class ApiComponent(AgentComponent):
    """Serves the HTTP API on TCP and on the Unix socket."""

    def __init__(
        self,
        config: Config,
        cluster: ClusterComponent,
        agent: AgentContext,
        token: str | None,
        routes: Sequence[Routes | RouteModule],
    ) -> None:
        self._config = config
        self._cluster = cluster
        self._agent = agent
        self._wanted_address = config.api.listen
        self._address_changed = asyncio.Event()
        self._listen_problems: list[str] = []
        issuer = ApiCertificates(
            cluster.consensus, cluster.network, cluster.trust, cluster.vault, self._own_names, cluster.address_of
        )
        self._tls = ApiTls(config.api, lambda: cluster.state, issuer)
        self._app = create_api_app(
            agent, token, routes, self._tls, config.api.requests_per_s, config.data_dir / SESSIONS_FILE
        )
        self._app[NETWORK] = cluster.network

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        budget = self._cluster.budget
        server = serve_api(self._app, self._config.api.listen, self._config.api.unix, budget.api, budget.memory)
        self._accept_requests = await resources.enter_async_context(server)

    @override
    def open(self) -> None:
        self._accept_requests()

    @override
    def problems(self) -> list[str]:
        return self._tls.problems() + self._listen_problems

    @override
    def gossiped_problems(self) -> list[str]:
        return self._listen_problems

    @override
    def configure(self, config: Config) -> None:
        self._wanted_address = config.api.listen
        self._address_changed.set()

    @override
    def loops(self) -> list[Loop]:
        return [self._follow_address]

    async def _follow_address(self) -> None:
        """Move the TCP port whenever `api.public` changes its address, until cancelled."""
        port = self._agent.get(ApiPort)
        while True:
            self._address_changed.clear()
            self._listen_problems = []
            if port.address != self._wanted_address:
                try:
                    port.move(self._wanted_address)
                except CannotListen as error:
                    self._listen_problems = [f"the API does not follow api.public: {error}"]
                    await wait_for_event(self._address_changed, REBIND_INTERVAL_S)
                    continue
                # A client that has connected but sent nothing is known to the server only once it does.
                for delay_s in (CLOSING_GRACE_S, REQUEST_TIMEOUT_S):
                    await wait_for_event(self._address_changed, delay_s)
                    port.drop_other_connections()
                continue
            await self._address_changed.wait()

    def _own_names(self) -> list[str]:
        """Return the host names and IP addresses that the API's TLS certificate must cover."""
        config = self._config
        addresses = (config.api.listen, config.address, self._cluster.address_of(self._cluster.node_id))
        names = {config.name, *config.api.names, *LOCAL_NAMES}
        names.update(address.host for address in addresses if address)
        return sorted(names - WILDCARD_ADDRESSES)
