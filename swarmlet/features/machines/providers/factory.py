"""Builds a provider from a pool's settings. A provider's module and SDK are imported only when it is used."""

import importlib
import re
from collections.abc import Mapping
from typing import NamedTuple

from pydantic import ValidationError

from swarmlet.errors import escape_unprintable, quote_for_message
from swarmlet.features.machines.providers.guard import GuardedProvider
from swarmlet.features.machines.providers.interface import Provider, ProviderMisconfigured
from swarmlet.model.machines import ProviderKind


class CredentialNames(NamedTuple):
    """The credentials that a provider reads. They are named like environment variables."""

    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    allows_others: bool = False
    """Whether further credentials are passed to the provider's commands as environment variables."""


CREDENTIAL_NAMES = {
    ProviderKind.HETZNER: CredentialNames(("HCLOUD_TOKEN",)),
    ProviderKind.EC2: CredentialNames(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), ("AWS_SESSION_TOKEN",)),
    ProviderKind.COMMAND: CredentialNames(allows_others=True),
}
SDK_MODULES = ("hcloud", "boto3", "botocore")


def create_provider(kind: ProviderKind, settings: Mapping[str, object], credentials: Mapping[str, str]) -> Provider:
    """Validate the settings and credentials, and return the provider without contacting it.

    Importing an SDK can take a second, so the agent calls this in a thread too.

    Raises:
        ProviderMisconfigured: If a setting or credential is invalid or missing, or the SDK is not installed.
    """
    _check_credentials(kind, credentials)
    try:
        module = importlib.import_module(f"{__package__}.{kind}")
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in SDK_MODULES:
            raise
        raise ProviderMisconfigured(
            f"the {kind} provider needs the package {error.name}: install the extra 'swarmlet[{kind}]'"
        ) from None
    except ImportError as error:
        raise ProviderMisconfigured(f"the {kind} provider cannot load its SDK: {error}: correct that") from error
    try:
        validated = module.Settings.model_validate(settings)
    except ValidationError as error:
        first_error = error.errors()[0]
        setting_path = escape_unprintable(".".join(map(str, first_error["loc"])))
        problem = first_error["msg"].removeprefix("Value error, ")
        if first_error["type"] == "extra_forbidden" and len(first_error["loc"]) == 1:
            problem = f"unknown setting: use {', '.join(module.Settings.model_fields)}"
        raise ProviderMisconfigured(f"{kind} setting '{setting_path}': {problem[0].lower()}{problem[1:]}") from None
    return GuardedProvider(kind, module.build_provider(validated, credentials), tuple(credentials.values()))


def _check_credentials(kind: ProviderKind, credentials: Mapping[str, str]) -> None:
    """Raise `ProviderMisconfigured` if a credential is missing, malformed or unknown to the provider."""
    names = CREDENTIAL_NAMES[kind]
    for name in names.required:
        if not credentials.get(name, "").strip():
            raise ProviderMisconfigured(f"the {kind} provider needs the credential {name}: add it to the pool")
    for name, value in credentials.items():
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name) or "\0" in value:
            raise ProviderMisconfigured("a credential is not a valid environment variable: use a name like API_TOKEN")
        if not names.allows_others and name not in names.required + names.optional:
            raise ProviderMisconfigured(f"the {kind} provider has no credential {quote_for_message(name)}: remove it")
