"""Calling a pool's provider from the agent.

Each call builds its own provider, so credentials are in plaintext only while it runs. It also gets its own daemon
thread: a create can take minutes, and must neither occupy the event loop's executor nor delay the agent's exit.
"""

import asyncio
import json
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import TypeVar

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.machines.providers import create_provider
from swarmlet.features.machines.providers.interface import Provider, ProviderFailed
from swarmlet.model.machines import NodePool
from swarmlet.model.state import ClusterState

T = TypeVar("T")


def decrypt_credentials(state: ClusterState, vault: Vault, pool: NodePool) -> dict[str, str]:
    """Return a pool's credentials by name. Raises `SecretUndecryptable`."""
    return dict(json.loads(vault.decrypt(state, pool.credentials))) if pool.credentials else {}


async def call_provider(
    pool: NodePool, credentials: Mapping[str, str], call: Callable[[Provider], T], timeout_s: float
) -> T:
    """Run `call` on a pool's provider. Raises `ProviderMisconfigured` or `ProviderFailed`."""
    result = Future[T]()

    def run() -> None:
        # False means that the caller was cancelled before this thread started.
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(call(create_provider(pool.provider, pool.settings, credentials)))
            except Exception as error:  # noqa: BLE001 - the caller gets it
                result.set_exception(error)

    threading.Thread(target=run, name=f"provider-{pool.name}", daemon=True).start()
    try:
        async with asyncio.timeout(timeout_s):
            return await asyncio.wrap_future(result)
    except TimeoutError:
        raise ProviderFailed(f"{pool.provider}: no result within {timeout_s:g} s") from None
