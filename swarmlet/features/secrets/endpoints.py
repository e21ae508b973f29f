"""Endpoints for secrets, configs and the recipients of backups."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.endpoint import DryRun, Endpoint, in_any_stack, in_cluster
from swarmlet.api.queries import Query, ReadQuery
from swarmlet.api.schema import EncryptedSecretValue
from swarmlet.features.secrets.schema import (
    BackupRecipientsRequest,
    BackupRecipientsView,
    EncryptionKeysView,
    SecretCreation,
    SecretGrant,
    SecretRotation,
    SecretRotationReply,
    SecretView,
)
from swarmlet.model.access import Permission
from swarmlet.model.secrets import SecretKind


class RecipientQuery(Query):
    """The query parameter that gives the public key for which a value is encrypted."""

    for_: Annotated[str, Field(alias="for")] = ""


GET_ENCRYPTION_KEYS = Endpoint(
    "GET /v1/encryption-keys", in_any_stack(Permission.READ), query=ReadQuery, reply=EncryptionKeysView
)
GET_RECIPIENTS = Endpoint("GET /v1/recipients", in_cluster(Permission.ADMINISTER), reply=BackupRecipientsView)
SET_RECIPIENTS = Endpoint(
    "PUT /v1/recipients",
    in_cluster(Permission.ADMINISTER),
    body=BackupRecipientsRequest,
    dry_run=DryRun.PLAN,
    destroys=True,
)


class SecretEndpoints:
    """The endpoints of secrets, or those of configs, which have the same operations."""

    def __init__(self, kind: SecretKind) -> None:
        self.kind = kind
        path = f"/v1/{kind}s/{{name}}"
        shown_by = kind.format_command("ls")
        operate = in_cluster(Permission.OPERATE)
        self.list = Endpoint(f"GET /v1/{kind}s", in_any_stack(Permission.READ), reply=list[SecretView])
        self.create = Endpoint(f"POST {path}", operate, body=SecretCreation, dry_run=DryRun.PLAN, shown_by=shown_by)
        self.rotate = Endpoint(
            f"POST {path}/rotate",
            in_any_stack(Permission.DEPLOY),
            body=SecretRotation,
            reply=SecretRotationReply,
            dry_run=DryRun.PLAN,
            destroys=True,
        )
        self.share = Endpoint(f"PUT {path}/stacks", operate, body=SecretGrant, dry_run=DryRun.PLAN)
        self.remove = Endpoint(f"DELETE {path}", operate, dry_run=DryRun.PLAN, destroys=True, shown_by=shown_by)
        self.reveal = Endpoint(
            f"GET {path}/value", in_any_stack(Permission.READ_SECRETS), query=RecipientQuery, reply=EncryptedSecretValue
        )


SECRETS = SecretEndpoints(SecretKind.SECRET)
CONFIGS = SecretEndpoints(SecretKind.CONFIG)
