"""Authentication with OIDC ID tokens. Role mappings are evaluated on every request."""

import asyncio
import time
from importlib import import_module
from typing import TYPE_CHECKING

from aiohttp import web

from swarmlet.api.access.authentication import Unauthenticated
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.oidc.tokens import split_bearer_token
from swarmlet.errors import SwarmletError
from swarmlet.model.access import Principal
from swarmlet.model.oidc import OIDC, PROVIDER, OidcClient, OidcProvider
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned

if TYPE_CHECKING:
    from swarmlet.api.oidc.verifier import LoginVerifier


def get_oidc_provider(state: ClusterState) -> Versioned[OidcProvider] | None:
    """Return the cluster's OIDC provider, if one is configured."""
    return state.tables[OIDC].objects.get(PROVIDER)


class IdTokenAuthenticator:
    """Authenticates bearer tokens that begin with an ID token from the cluster's OIDC provider."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._verifier: LoginVerifier | None = None
        self._verifier_lock = asyncio.Lock()

    async def __call__(self, token: str) -> Principal | None:
        """Return an ID token's principal, or None if it is no JWT or OIDC is off. Raises `Unauthenticated`."""
        id_token, _ = split_bearer_token(token)
        if id_token.count(".") != 2:  # a JWT is HEADER.PAYLOAD.SIGNATURE
            return None
        # A role mapping may have been removed while this node was down.
        await self._agent.consensus.catch_up_after_restart()
        state = self._agent.consensus.replica.state
        # A provider that this release cannot fully decode counts as absent, so that its tokens grant nothing.
        if (stored := get_oidc_provider(state)) is None or stored.key in state.unreadable:
            return None
        verifier = await self._get_verifier(stored.value.client)
        try:
            # Host clock: the token's times are the provider's. The authenticator checks the expiry on both clocks.
            return await verifier.authenticate(token, stored.value, time.time(), time.monotonic())
        except SwarmletError as refused:
            raise Unauthenticated(str(refused)) from None

    async def close(self, _app: web.Application | None = None) -> None:
        """Release the caches of the provider's data."""
        verifier, self._verifier = self._verifier, None
        if verifier is not None:
            await verifier.close()

    async def _get_verifier(self, client: OidcClient) -> "LoginVerifier":
        """Return the verifier of the provider's logins, replacing it if the provider has changed.

        The module is imported on first use and in a thread, so that loading its JWT library does not block the agent.
        """
        async with self._verifier_lock:
            if self._verifier is None or self._verifier.client != client:
                await self.close()
                verifier_module = await asyncio.to_thread(import_module, "swarmlet.api.oidc.verifier")
                self._verifier = verifier_module.LoginVerifier(self._agent.outbound, client)
            return self._verifier
