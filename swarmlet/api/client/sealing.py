"""Client-side encryption of secret values, so that the nodes that receive and store them never see plaintext."""

from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmlet.api.client import ApiClient
from swarmlet.api.client.resources.secrets import SecretsApi
from swarmlet.api.schema.secrets import SealedValue
from swarmlet.cluster.pki.envelope import Envelope, public_of
from swarmlet.errors import SwarmletError
from swarmlet.model.secrets import secret_id
from swarmlet.workloads.compose import Given, RecordedLookups, check_stack


class NoSealingKeys(SwarmletError):
    """The node does not know the voters' encryption keys yet."""

    def __init__(self) -> None:
        super().__init__(
            "this node does not know the voters' encryption keys yet: check `swarmlet status` and try again"
        )


def sealing_keys(client: ApiClient) -> list[str]:
    """Return the public keys to encrypt values for. Raises `NoSealingKeys`."""
    keys = client.secrets.sealing_keys().keys
    if not keys:
        raise NoSealingKeys
    return keys


def sealed(keys: Sequence[str], secret: str, value: bytes) -> SealedValue:
    """Encrypt a secret's value for the given public keys."""
    envelope = Envelope.of(value)
    return SealedValue(text=envelope.text, keys={key: envelope.key_for(key, secret) for key in keys})


def sealed_contents(
    client: ApiClient, stack: str, given: Given, sealable: Mapping[str, str]
) -> tuple[Given, dict[str, SealedValue]]:
    """Encrypt a stack's secret values; return the remaining plaintext inputs and the ciphertexts by secret id."""
    values = {id_: b64decode(value) for id_, value in sealable.items()}
    keys = sealing_keys(client)
    rest = replace(
        given,
        variables=RecordedLookups(given.variables.get),
        contents=RecordedLookups(given.contents.get),
        sealed={id_: len(value) for id_, value in values.items()},
    )
    check_stack(stack, rest)
    return rest, {id_: sealed(keys, id_, value) for id_, value in values.items()}


def revealed(secrets: SecretsApi[ApiClient], name: str) -> bytes:
    """Fetch and decrypt a secret's value, using an ephemeral key."""
    private = X25519PrivateKey.generate()
    encrypted = secrets.sealed_for(name, public_of(private))
    secret = secret_id(secrets.kind, name)
    return Envelope.unwrapped(encrypted.text, encrypted.keys.get(public_of(private), ""), private, secret).opened()
