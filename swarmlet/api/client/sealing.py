"""Seals values on the user's own machine, so that the peers which take and store them never see them."""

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
    envelope = Envelope.of(value)
    return SealedValue(text=envelope.text, keys={each: envelope.key_for(each, secret) for each in keys})


def sealed_contents(
    client: ApiClient, stack: str, given: Given, sealable: Mapping[str, str]
) -> tuple[Given, dict[str, SealedValue]]:
    """What a peer still needs in clear to read the stack, and the rest by the secrets' ids."""
    values = {id_: b64decode(each) for id_, each in sealable.items()}
    keys = sealing_keys(client)
    rest = replace(
        given,
        variables=RecordedLookups(given.variables.get),
        contents=RecordedLookups(given.contents.get),
        sealed={id_: len(each) for id_, each in values.items()},
    )
    check_stack(stack, rest)
    return rest, {id_: sealed(keys, id_, each) for id_, each in values.items()}


def revealed(secrets: SecretsApi[ApiClient], name: str) -> bytes:
    """Asked for with a key that is made for this one answer."""
    private = X25519PrivateKey.generate()
    found = secrets.sealed_for(name, public_of(private))
    secret = secret_id(secrets.kind, name)
    return Envelope.unwrapped(found.text, found.keys.get(public_of(private), ""), private, secret).opened()
