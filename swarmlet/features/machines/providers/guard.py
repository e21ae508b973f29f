"""Keeps credentials and user data out of the errors of all providers.

APIs and commands may quote any part of their input, also encoded. The original exception is dropped, because SDKs
attach the request to it.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from swarmlet.errors import escape_unprintable
from swarmlet.features.machines.providers.interface import Provider, ProviderFailed, Server, ServerRequest
from swarmlet.model.machines import MachineOffer
from swarmlet.model.redaction import Redactor

T = TypeVar("T")
MESSAGE_CHARS_MAX = 500
READ_CHARS_MAX = 4000


class GuardedProvider:
    """Wraps a provider so that it raises only `ProviderFailed`, with one line that is safe to log."""

    def __init__(self, name: str, provider: Provider, secrets: Sequence[str]) -> None:
        self._name = name
        self._provider = provider
        self._secrets = secrets

    def list_offers(self) -> list[MachineOffer]:
        """Return the allowed sizes and locations."""
        return self._call(self._provider.list_offers)

    def list_servers(self, cluster_id: str) -> list[Server]:
        """Return the cluster's servers."""
        servers = self._call(lambda: self._provider.list_servers(cluster_id))
        # The caller deletes servers that it does not know, so the provider's own filter is not trusted.
        return [server for server in servers if server.cluster_id == cluster_id and server.machine_id]

    def create_server(self, request: ServerRequest) -> Server:
        """Create a server."""
        return self._call(lambda: self._provider.create_server(request), request.user_data, request.setup_script)

    def delete_server(self, server: Server) -> None:
        """Delete a server."""
        self._call(lambda: self._provider.delete_server(server))

    def _call(self, function: Callable[[], T], *documents: str) -> T:
        try:
            return function()
        except ProviderFailed as error:
            error_type = type(error)
            message = str(error)
        except Exception as error:  # noqa: BLE001 - whatever an SDK raises, the outcome is unknown
            error_type = ProviderFailed
            message = f"{type(error).__name__}: {error}"
        redactor = Redactor(self._secrets, quoted_in_part=[*self._secrets, *documents])
        cause = " ".join(redactor.redact_start(message, READ_CHARS_MAX).split())
        raise error_type(f"{self._name}: {escape_unprintable(cause[:MESSAGE_CHARS_MAX])}")
