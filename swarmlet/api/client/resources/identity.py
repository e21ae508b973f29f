"""Client methods for join tokens and the cluster CA."""

from collections.abc import Sequence

from swarmlet.api.client.calls import (
    Call,
    Calls,
    ModeT,
    call,
    change,
    get,
    items,
    path_to,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import identity as schema


class JoinTokensApi(Calls[ModeT]):
    """Client methods for join tokens."""

    @call
    def list(self) -> Call[Sequence[schema.JoinTokenView]]:
        """List the join tokens."""
        return items(path_to("join-tokens"), schema.JoinTokenView)

    @call
    def create(self, wanted: schema.JoinTokenRequest) -> Call[schema.NewJoinToken]:
        """Create a join token."""
        return change(
            "POST", path_to("join-tokens"), schema.NewJoinToken, wanted, shown_by="swarmlet cluster join-token ls"
        )

    @call
    def revoke(self, token_id: str) -> Call[WriteReply]:
        """Revoke a join token."""
        return change("DELETE", path_to("join-tokens", token_id), WriteReply)


class CaApi(Calls[ModeT]):
    """Client methods for the cluster CA."""

    @call
    def get(self) -> Call[schema.CaView]:
        """Return the status of the cluster CA."""
        return get(path_to("ca"), schema.CaView)

    @call
    def rotate(self, wanted: schema.RotationRequest) -> Call[schema.CaView]:
        """Start a rotation of the cluster CA."""
        return change("POST", path_to("ca", "rotate"), schema.CaView, wanted, shown_by="swarmlet cluster ca status")
