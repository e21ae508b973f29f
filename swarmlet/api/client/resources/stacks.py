"""Stacks, and the small values that users keep in the store."""

import secrets
from collections.abc import Sequence
from functools import partial

from swarmlet.api.client.calls import (
    ApiRequest,
    Call,
    Calls,
    ModeT,
    call,
    change,
    get,
    items,
    parsed,
    path_to,
)
from swarmlet.api.schema import KeyListing, WriteReply
from swarmlet.api.schema import stacks as schema
from swarmlet.api.schema.services import RevisionView


class StacksApi(Calls[ModeT]):
    @call
    def list(self) -> Call[Sequence[schema.StackView]]:
        return items(path_to("stacks"), schema.StackView)

    @call
    def get(self, stack: str) -> Call[schema.StackView]:
        return get(path_to("stacks", stack), schema.StackView)

    @call
    def deploy(self, stack: str, wanted: schema.DeployRequest) -> Call[schema.DeployReply]:
        """Returns when the change is committed. `get` shows when the stack has converged."""
        return change("PUT", path_to("stacks", stack), schema.DeployReply, wanted)

    @call
    def plan(self, stack: str, wanted: schema.DeployRequest) -> Call[schema.PlanView]:
        """What `deploy` would do."""
        return change("POST", path_to("stacks", stack, "plan"), schema.PlanView, wanted)

    @call
    def remove(self, stack: str) -> Call[WriteReply]:
        """Named volumes stay."""
        return change("DELETE", path_to("stacks", stack), WriteReply, shown_by="swarmlet stack ls")

    @call
    def history(self, stack: str) -> Call[Sequence[RevisionView]]:
        return items(path_to("stacks", stack, "history"), RevisionView)

    @call
    def export_kubernetes(self, stack: str) -> Call[schema.ExportView]:
        return get(path_to("stacks", stack, "export", "kubernetes"), schema.ExportView)


class KvApi(Calls[ModeT]):
    @call
    def list(self, prefix: str = "", *, after: str | None = None) -> Call[KeyListing]:
        """One page. While it has `more`, ask again with its last key as `after`."""
        return get(path_to("kv"), KeyListing, prefix=prefix, after=after)

    @call
    def get(self, key: str, *, linearizable: bool = True) -> Call[bytes]:
        query = {"consistency": "linearizable" if linearizable else "local"}
        return Call(ApiRequest("GET", path_to("kv", key), query), lambda body, _: body)

    @call
    def put(self, key: str, value: bytes, *, revision: int | None = None) -> Call[WriteReply]:
        """`revision`: only if the key was last written at this one; 0: only if it is new."""
        return _write("PUT", key, value, revision)

    @call
    def delete(self, key: str, *, revision: int | None = None) -> Call[WriteReply]:
        return _write("DELETE", key, None, revision)


def _write(method: str, key: str, content: bytes | None, revision: int | None) -> Call[WriteReply]:
    # The request id makes it safe to try the next address when one does not answer.
    headers = {"Swarmlet-Request": f"cli-{secrets.token_hex(8)}:1"}
    request = ApiRequest(method, path_to("kv", key), {"revision": revision}, content, headers)
    return Call(request, partial(parsed, WriteReply))
