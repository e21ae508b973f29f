"""Client methods for stacks and the key-value store."""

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
    """Client methods for stacks."""

    @call
    def list(self) -> Call[Sequence[schema.StackView]]:
        """List the stacks."""
        return items(path_to("stacks"), schema.StackView)

    @call
    def get(self, stack: str) -> Call[schema.StackView]:
        """Return one stack."""
        return get(path_to("stacks", stack), schema.StackView)

    @call
    def deploy(self, stack: str, wanted: schema.DeployRequest) -> Call[schema.DeployReply]:
        """Deploy a stack and return once the change is committed. Poll `get` to wait for convergence."""
        return change("PUT", path_to("stacks", stack), schema.DeployReply, wanted)

    @call
    def plan(self, stack: str, wanted: schema.DeployRequest) -> Call[schema.PlanView]:
        """Return the changes that `deploy` would make."""
        return change("POST", path_to("stacks", stack, "plan"), schema.PlanView, wanted)

    @call
    def remove(self, stack: str) -> Call[WriteReply]:
        """Remove a stack, keeping its named volumes."""
        return change("DELETE", path_to("stacks", stack), WriteReply, shown_by="swarmlet stack ls")

    @call
    def history(self, stack: str) -> Call[Sequence[RevisionView]]:
        """List the revisions of a stack's services."""
        return items(path_to("stacks", stack, "history"), RevisionView)

    @call
    def export_kubernetes(self, stack: str) -> Call[schema.ExportView]:
        """Export a stack as Kubernetes manifests."""
        return get(path_to("stacks", stack, "export", "kubernetes"), schema.ExportView)


class KvApi(Calls[ModeT]):
    """Client methods for the key-value store."""

    @call
    def list(self, prefix: str = "", *, after: str | None = None) -> Call[KeyListing]:
        """Return one page of keys. If `more` is set, call again with the last key as `after`."""
        return get(path_to("kv"), KeyListing, prefix=prefix, after=after)

    @call
    def get(self, key: str, *, linearizable: bool = True) -> Call[bytes]:
        """Return a key's value."""
        query = {"consistency": "linearizable" if linearizable else "local"}
        return Call(ApiRequest("GET", path_to("kv", key), query), lambda body, _: body)

    @call
    def put(self, key: str, value: bytes, *, revision: int | None = None) -> Call[WriteReply]:
        """Write a key. With `revision`, only if the key was last written at that revision (0: only if new)."""
        return _write("PUT", key, value, revision)

    @call
    def delete(self, key: str, *, revision: int | None = None) -> Call[WriteReply]:
        """Delete a key. With `revision`, only if the key was last written at that revision."""
        return _write("DELETE", key, None, revision)


def _write(method: str, key: str, content: bytes | None, revision: int | None) -> Call[WriteReply]:
    # The request id makes a retry at the next address safe.
    headers = {"Swarmlet-Request": f"cli-{secrets.token_hex(8)}:1"}
    request = ApiRequest(method, path_to("kv", key), {"revision": revision}, content, headers)
    return Call(request, partial(parsed, WriteReply))
