"""Client methods for secrets, configs and backups. Validation is left to the agent, so no error here quotes a value."""

from collections.abc import Sequence

from swarmlet.api.client.calls import (
    ApiCall,
    ApiRequest,
    ModeT,
    ResourceApi,
    StreamingApiCall,
    api_path,
    call,
    get,
    list_call,
    stream,
    write_call,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import secrets as schema
from swarmlet.model.secrets import SecretKind


class SecretsApi(ResourceApi[ModeT]):
    """Client methods for secrets."""

    kind = SecretKind.SECRET

    @call
    def list(self) -> ApiCall[Sequence[schema.SecretView]]:
        """List the secrets, without their values."""
        return list_call(self._path(), schema.SecretView)

    @call
    def encryption_keys(self) -> ApiCall[schema.EncryptionKeysView]:
        """Return the voters' public keys for encrypting secret values."""
        return get(api_path("encryption-keys"), schema.EncryptionKeysView)

    @call
    def create(self, name: str, value: schema.EncryptedSecretValue | str, stacks: Sequence[str]) -> ApiCall[WriteReply]:
        """Create a secret that `stacks` may mount. `value` is encrypted, or plaintext in base64."""
        wanted = schema.SecretCreation.model_construct(value=value, stacks=[*stacks])
        return write_call("POST", self._path(name), WriteReply, wanted, shown_by=f"swarmlet {self.kind} ls")

    @call
    def rotate(
        self, name: str, value: schema.EncryptedSecretValue | str, signal: int = 0
    ) -> ApiCall[schema.SecretRotationReply]:
        """Replace a secret's value.

        With `signal`, running tasks get the new file and that signal. Otherwise a rollout replaces them.
        """
        wanted = schema.SecretRotation.model_construct(value=value, signal=signal)
        return write_call("POST", self._path(name, "rotate"), schema.SecretRotationReply, wanted)

    @call
    def allow(self, name: str, stacks: Sequence[str]) -> ApiCall[WriteReply]:
        """Set the stacks that may mount a secret."""
        wanted = schema.SecretGrant.model_construct(stacks=[*stacks])
        return write_call("PUT", self._path(name, "stacks"), WriteReply, wanted)

    @call
    def remove(self, name: str) -> ApiCall[WriteReply]:
        """Delete a secret."""
        return write_call("DELETE", self._path(name), WriteReply, shown_by=f"swarmlet {self.kind} ls")

    @call
    def get_encrypted_value(self, name: str, public_key: str) -> ApiCall[schema.EncryptedSecretValue]:
        """Return a secret's value, encrypted for an X25519 public key."""
        return get(self._path(name, "value"), schema.EncryptedSecretValue, **{"for": public_key})

    def _path(self, *parts: str) -> str:
        return api_path(f"{self.kind}s", *parts)


class ConfigsApi(SecretsApi[ModeT]):
    """Client methods for configs, which have the same operations as secrets."""

    kind = SecretKind.CONFIG


class BackupsApi(ResourceApi[ModeT]):
    """Client methods for backups of the cluster state."""

    @stream
    def download(self, *, local: bool = False, without_images: bool = False) -> StreamingApiCall[bytes]:
        """Stream a backup file in chunks. `local` uses the node's own state, which works without a leader."""
        query = {"consistency": "local" if local else "linearizable"}
        # The node is silent while it fetches a layer from another.
        request = ApiRequest("GET", api_path("backup"), {**query, "without_images": without_images}, silence_s=600.0)
        return StreamingApiCall(request, lambda part, _: part)

    @call
    def recipients(self) -> ApiCall[schema.BackupRecipientsView]:
        """Return the public keys for which backups are encrypted."""
        return get(api_path("recipients"), schema.BackupRecipientsView)

    @call
    def set_recipients(self, keys: Sequence[str]) -> ApiCall[WriteReply]:
        """Set the public keys for which backups are encrypted."""
        wanted = schema.BackupRecipientsRequest.model_construct(recipients=[*keys])
        return write_call("PUT", api_path("recipients"), WriteReply, wanted)
