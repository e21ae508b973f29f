"""Keeps credentials and user data out of the errors of all providers.

APIs and commands may quote any part of their input, also encoded. The original exception is dropped, because SDKs
attach the request to it.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from swarmlet.errors import escape_unprintable
from swarmlet.features.machines.providers.interface import Provider, ProviderFailed, Server, ServerRequest
from swarmlet.model.machines import MachineOffer
from swarmlet.model.redaction import Redactor

T = TypeVar("T")
MESSAGE_CHARS_MAX = 500
READ_CHARS_MAX = 4000
"""How much of an error's original message is redacted and considered. The rest is dropped."""


class GuardedProvider:
    """Wraps a provider so that it raises only `ProviderFailed`, with one line that is safe to log."""

    def __init__(self, name: str, provider: Provider, secrets: Sequence[str]) -> None:
        self._name = name
        self._provider = provider
        self._secrets = secrets

    def list_offers(self) -> list[MachineOffer]:
        """Return the allowed sizes and locations."""
        return self._call(self._provider.list_offers)

    def check_settings(self, offers: Sequence[MachineOffer]) -> None:
        """Check the settings and credentials."""
        self._call(lambda: self._provider.check_settings(offers))

    def list_servers(self, cluster_id: str) -> list[Server]:
        """Return the cluster's servers."""
        servers = self._call(lambda: self._provider.list_servers(cluster_id))
        # The autoscaler deletes servers based on this list, so the provider's own filtering is not trusted.
        own_servers = [server for server in servers if server.cluster_id == cluster_id and server.machine_id]
        return [self._redact_problem(server) for server in own_servers]

    def create_server(self, request: ServerRequest) -> Server:
        """Create a server."""
        documents = (request.user_data, request.setup_script)
        server = self._call(lambda: self._provider.create_server(request), *documents)
        return self._redact_problem(server, *documents)

    def delete_server(self, server: Server) -> None:
        """Delete a server."""
        self._call(lambda: self._provider.delete_server(server))

    def _call(self, function: Callable[[], T], *secret_documents: str) -> T:
        """Call `function`. If it fails, raise a new error whose message quotes no credential or secret document."""
        try:
            return function()
        except ProviderFailed as error:
            error_type = type(error)
            message = str(error)
        except Exception as error:  # noqa: BLE001 - whatever an SDK raises, the outcome is unknown
            error_type = ProviderFailed
            message = f"{type(error).__name__}: {error}"
        # The new error is raised outside the `except` blocks, so that it has no reference to the original.
        raise error_type(self._redact(message, secret_documents))

    def _redact_problem(self, server: Server, *secret_documents: str) -> Server:
        return replace(server, problem=self._redact(server.problem, secret_documents)) if server.problem else server

    def _redact(self, message: str, secret_documents: Sequence[str]) -> str:
        """Return a provider's message as one bounded line without secrets, prefixed with the provider's name."""
        redactor = Redactor(self._secrets, quoted_in_part=[*self._secrets, *secret_documents])
        cause = " ".join(redactor.redact_start(message, READ_CHARS_MAX).split())
        return f"{self._name}: {escape_unprintable(cause[:MESSAGE_CHARS_MAX])}"
