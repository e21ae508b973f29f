"""Client-side encryption of secret values, so that the nodes that receive and store them never see plaintext."""

from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmlet.api.schema import EncryptedSecretValue
from swarmlet.client import ApiClient
from swarmlet.cluster.pki.envelope import SecretEnvelope, encode_public_key
from swarmlet.compose import CachingLookup, ComposeInputs, check_stack
from swarmlet.errors import SwarmletError
from swarmlet.features.secrets.endpoints import GET_ENCRYPTION_KEYS, RecipientQuery, SecretEndpoints
from swarmlet.model.secrets import secret_id


class NoEncryptionKeys(SwarmletError):
    """The node does not know the voters' encryption keys yet."""

    def __init__(self) -> None:
        super().__init__(
            "this node does not know the voters' encryption keys yet: check `swarmlet status` and try again"
        )


def fetch_encryption_keys(client: ApiClient) -> list[str]:
    """Return the public keys to encrypt values for. Raises `NoEncryptionKeys`."""
    keys = client.call(GET_ENCRYPTION_KEYS).keys
    if not keys:
        raise NoEncryptionKeys
    return keys


def encrypt_secret_value(keys: Sequence[str], secret: str, value: bytes) -> EncryptedSecretValue:
    """Encrypt a secret's value for the given public keys."""
    envelope = SecretEnvelope.encrypt(value)
    return EncryptedSecretValue(text=envelope.text, keys={key: envelope.wrap_key_for(key, secret) for key in keys})


def encrypt_stack_secrets(
    client: ApiClient, stack: str, inputs: ComposeInputs, contents: Mapping[str, str]
) -> tuple[ComposeInputs, dict[str, EncryptedSecretValue]]:
    """Encrypt a stack's secret values; return the remaining plaintext inputs and the ciphertexts by secret id."""
    values = {id_: b64decode(value) for id_, value in contents.items()}
    keys = fetch_encryption_keys(client)
    plaintext_inputs = replace(
        inputs,
        variables=CachingLookup(inputs.variables.get),
        contents=CachingLookup(inputs.contents.get),
        encrypted_sizes={id_: len(value) for id_, value in values.items()},
    )
    # Parse the stack again with new lookups, which record only what it still reads. The variables and files that hold
    # the secrets' plaintext are thereby left out of the inputs.
    check_stack(stack, plaintext_inputs)
    return plaintext_inputs, {id_: encrypt_secret_value(keys, id_, value) for id_, value in values.items()}


def reveal_secret(client: ApiClient, secrets: SecretEndpoints, name: str) -> bytes:
    """Fetch and decrypt a secret's value, using an ephemeral key."""
    private_key = X25519PrivateKey.generate()
    public_key = encode_public_key(private_key)
    encrypted = client.call(secrets.reveal, name, query=RecipientQuery(for_=public_key))
    secret = secret_id(secrets.kind, name)
    wrapped_key = encrypted.keys.get(public_key, "")
    return SecretEnvelope.from_wrapped_key(encrypted.text, wrapped_key, private_key, secret).decrypt()
