"""A provider that runs an external command: one JSON request on standard input, one JSON response on standard output.

Only a well-formed error response counts as a refusal. See docs/reference/providers.md for the protocol.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct
from pydantic import Field, JsonValue, ValidationError

from swarmlet.features.machines.providers.common import (
    CALL_TIMEOUT_S,
    Command,
    Deadline,
    check_tags,
    is_same_server,
    report_failures_as_refusals,
)
from swarmlet.features.machines.providers.interface import (
    CREATE_TIMEOUT_MAX_S,
    ProviderFailed,
    ProviderRefused,
    Server,
    ServerRequest,
    SoldOut,
)
from swarmlet.features.machines.providers.programs import run_program
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.machines import MachineOffer

T = TypeVar("T")
PROTOCOL_VERSION = 1
ERROR_TYPES = {"sold_out": SoldOut, "refused": ProviderRefused, "failed": ProviderFailed}


class Settings(FrozenModel):
    """Settings of a pool whose servers come from an external command."""

    command: Command
    """The program and its arguments. It must be installed on every voter."""
    options: dict[str, JsonValue] = Field(default_factory=dict)
    """Passed to the command in every request."""
    timeout_s: float = Field(default=CALL_TIMEOUT_S, gt=0, le=CREATE_TIMEOUT_MAX_S)
    """How long one call may take."""


class _Error(Struct):
    """The `error` object in the command's response."""

    kind: Literal["sold_out", "refused", "failed"]
    message: str


class CommandProvider:
    """Delegates each call to the command, and checks its responses."""

    def __init__(self, settings: Settings, credentials: Mapping[str, str]) -> None:
        self._settings = settings
        self._credentials = credentials

    def list_offers(self) -> list[MachineOffer]:
        """Return the command's offers."""
        offers = self._call("list_offers", {}, "offers", list[dict[str, object]], self._start_deadline())
        try:
            return [MachineOffer.model_validate(offer) for offer in offers]
        except ValidationError as error:
            first_error = error.errors()[0]
            raise ProviderFailed(f"invalid {first_error['loc'][0]!r} in an offer: {first_error['msg']}") from None

    def check_settings(self, offers: Sequence[MachineOffer]) -> None:
        """Check nothing more: the protocol asks the command to check its options when it lists its offers."""

    def list_servers(self, cluster_id: str) -> list[Server]:
        """Return the cluster's servers."""
        return self._list_servers(cluster_id, self._start_deadline())

    def create_server(self, request: ServerRequest) -> Server:
        """Create a server."""
        arguments = {**msgspec.structs.asdict(request), "offer": request.offer.model_dump()}
        server = self._call("create_server", arguments, "server", Server, self._start_deadline())
        # Any ID is accepted here, but `is_same_server` rejects an empty one.
        if not is_same_server(server, Server(server.id, request.cluster_id, request.machine_id)):
            raise ProviderFailed("the new server has no ID, or other tags than were requested: fix the command")
        return server

    def delete_server(self, server: Server) -> None:
        """Delete a server if the command lists it with both tags."""
        deadline = self._start_deadline()
        with report_failures_as_refusals():
            listed = self._list_servers(server.cluster_id, deadline)
        listed_server = next((candidate for candidate in listed if candidate.id == server.id), None)
        if listed_server is None:
            return

        check_tags(listed_server, server)
        arguments = {"server": msgspec.structs.asdict(listed_server)}
        if not self._call("delete_server", arguments, "deleted", bool, deadline):
            raise ProviderFailed(f"the command did not delete server {server.id}")

    def _start_deadline(self) -> Deadline:
        return Deadline(self._settings.timeout_s)

    def _list_servers(self, cluster_id: str, deadline: Deadline) -> list[Server]:
        return self._call("list_servers", {"cluster_id": cluster_id}, "servers", list[Server], deadline)

    def _call(
        self, action: str, arguments: Mapping[str, object], result_key: str, result_type: type[T], deadline: Deadline
    ) -> T:
        """Run the command for one action, and return the response's `result_key` field, or raise its error."""
        request = {"version": PROTOCOL_VERSION, "action": action, "options": self._settings.options, **arguments}
        output = run_program(self._settings.command, deadline, json.dumps(request) + "\n", self._credentials)
        try:
            response = msgspec.json.decode(output, type=dict[str, object])
            if "error" not in response:
                return msgspec.convert(response.get(result_key), result_type)
            error = msgspec.convert(response["error"], _Error)
        except msgspec.DecodeError as invalid:
            raise ProviderFailed(f"expected {result_key!r} or 'error' in the response to {action}: {invalid}") from None
        raise ERROR_TYPES[error.kind](error.message)


build_provider = CommandProvider
"""The name under which `factory.create_provider` finds this module's provider class."""
