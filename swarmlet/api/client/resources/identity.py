"""Join tokens, and the certificate authority of the nodes."""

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
    @call
    def list(self) -> Call[Sequence[schema.JoinTokenView]]:
        return items(path_to("join-tokens"), schema.JoinTokenView)

    @call
    def create(self, wanted: schema.JoinTokenRequest) -> Call[schema.NewJoinToken]:
        return change(
            "POST", path_to("join-tokens"), schema.NewJoinToken, wanted, shown_by="swarmlet cluster join-token ls"
        )

    @call
    def revoke(self, token_id: str) -> Call[WriteReply]:
        return change("DELETE", path_to("join-tokens", token_id), WriteReply)


class CaApi(Calls[ModeT]):
    @call
    def get(self) -> Call[schema.CaView]:
        return get(path_to("ca"), schema.CaView)

    @call
    def rotate(self, wanted: schema.RotationRequest) -> Call[schema.CaView]:
        return change("POST", path_to("ca", "rotate"), schema.CaView, wanted, shown_by="swarmlet cluster ca status")
