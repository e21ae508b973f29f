"""Secrets, configs and backups. The agent validates the requests, so that no error here quotes a value."""

from collections.abc import Sequence

from swarmlet.api.client.calls import (
    ApiRequest,
    Call,
    Calls,
    CallStream,
    ModeT,
    call,
    change,
    get,
    items,
    path_to,
    stream,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import secrets as schema
from swarmlet.model.secrets import SecretKind


class SecretsApi(Calls[ModeT]):
    kind = SecretKind.SECRET

    @call
    def list(self) -> Call[Sequence[schema.SecretView]]:
        return items(self._path(), schema.SecretView)

    @call
    def sealing_keys(self) -> Call[schema.SealingKeysView]:
        return get(path_to("sealing-keys"), schema.SealingKeysView)

    @call
    def create(self, name: str, value: schema.SealedValue | str, stacks: Sequence[str]) -> Call[WriteReply]:
        """`value`: sealed, or in base64. `stacks` may mount it."""
        wanted = schema.SecretCreation.model_construct(value=value, stacks=[*stacks])
        return change("POST", self._path(name), WriteReply, wanted, shown_by=f"swarmlet {self.kind} ls")

    @call
    def rotate(self, name: str, value: schema.SealedValue | str, signal: int = 0) -> Call[schema.RotationReply]:
        """With a signal the tasks stay, and get the new file. Without one a rollout replaces them."""
        wanted = schema.SecretRotation.model_construct(value=value, signal=signal)
        return change("POST", self._path(name, "rotate"), schema.RotationReply, wanted)

    @call
    def allow(self, name: str, stacks: Sequence[str]) -> Call[WriteReply]:
        wanted = schema.SecretGrant.model_construct(stacks=[*stacks])
        return change("PUT", self._path(name, "stacks"), WriteReply, wanted)

    @call
    def remove(self, name: str) -> Call[WriteReply]:
        return change("DELETE", self._path(name), WriteReply, shown_by=f"swarmlet {self.kind} ls")

    @call
    def sealed_for(self, name: str, public_key: str) -> Call[schema.SealedValue]:
        """Its value, sealed for a key of X25519."""
        return get(self._path(name, "value"), schema.SealedValue, **{"for": public_key})

    def _path(self, *parts: str) -> str:
        return path_to(f"{self.kind}s", *parts)


class ConfigsApi(SecretsApi[ModeT]):
    kind = SecretKind.CONFIG


class BackupsApi(Calls[ModeT]):
    @stream
    def take(self, *, local: bool = False) -> CallStream[bytes]:
        """The file, part by part. `local`: what the peer has, also without a leader."""
        query = {"consistency": "local" if local else "linearizable"}
        return CallStream(ApiRequest("GET", path_to("backup"), query), lambda part, _: part)

    @call
    def recipients(self) -> Call[schema.RecipientsView]:
        return get(path_to("recipients"), schema.RecipientsView)

    @call
    def set_recipients(self, keys: Sequence[str]) -> Call[WriteReply]:
        wanted = schema.RecipientsRequest.model_construct(recipients=[*keys])
        return change("PUT", path_to("recipients"), WriteReply, wanted)
