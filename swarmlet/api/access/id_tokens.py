"""Authentication with OIDC ID tokens. Role mappings are evaluated on every request."""

import asyncio
import time
from importlib import import_module
from typing import TYPE_CHECKING

from aiohttp import web

from swarmlet.api.access.authentication import Unauthenticated
from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.model.access import Principal
from swarmlet.model.oidc import OIDC, PROVIDER, OidcClient, OidcProvider
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned

if TYPE_CHECKING:
    from swarmlet.api.oidc.keys import SigningKeyCache


def get_oidc_provider(state: ClusterState) -> Versioned[OidcProvider] | None:
    """Return the cluster's OIDC provider, if one is configured."""
    return state.tables[OIDC].objects.get(PROVIDER)


class IdTokenAuthenticator:
    """Authenticates bearer tokens that are ID tokens from the cluster's OIDC provider."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._keys: SigningKeyCache | None = None
        self._key_cache_lock = asyncio.Lock()

    async def __call__(self, token: str) -> Principal | None:
        """Return an ID token's principal, or None if it is no JWT or OIDC is off. Raises `Unauthenticated`."""
        if token.count(".") != 2:  # a JWT is HEADER.PAYLOAD.SIGNATURE
            return None
        # A role mapping may have been removed while this node was down.
        await self._agent.consensus.catch_up_after_restart()
        state = self._agent.consensus.replica.state
        # A provider that this release cannot fully decode counts as absent, so that its tokens grant nothing.
        if (stored := get_oidc_provider(state)) is None or stored.key in state.unreadable:
            return None
        keys = await self._get_key_cache(stored.value.client)
        try:
            # Host clock: the token's times are the provider's. The authenticator checks the expiry on both clocks.
            return await keys.authenticate(token, stored.value, time.time(), time.monotonic())
        except SwarmletError as refused:
            raise Unauthenticated(str(refused)) from None

    async def close(self, _app: web.Application | None = None) -> None:
        """Release the provider's key cache."""
        keys, self._keys = self._keys, None
        if keys is not None:
            await keys.close()

    async def _get_key_cache(self, client: OidcClient) -> "SigningKeyCache":
        """Return the cache of the provider's signing keys, replacing it if the provider has changed.

        The module is imported on first use and in a thread, so that loading its JWT library does not block the agent.
        """
        async with self._key_cache_lock:
            if self._keys is None or self._keys.client != client:
                await self.close()
                keys_module = await asyncio.to_thread(import_module, "swarmlet.api.oidc.keys")
                self._keys = keys_module.SigningKeyCache(self._agent.outbound, client)
            return self._keys
