"""Routes for secrets, configs and backup recipients.

An external secret belongs to the cluster and is managed by operators. One defined in a Compose file (`STACK:NAME`)
belongs to its stack. Values are only ever returned encrypted, for a key that the caller supplies.
"""

import os
import re
import time
from base64 import b64decode

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, check_permission, principal_of, requires_permission
from swarmlet.api.queries import Query, ReadQuery
from swarmlet.api.requests import (
    PEER,
    ApiRoutes,
    commit_and_respond,
    commit_or_plan,
    is_dry_run,
    json_response,
    parse_body,
    parse_query,
    read_cluster_snapshot,
)
from swarmlet.api.schema import DRY_RUN_PREFIX, ROOT
from swarmlet.api.schema.secrets import (
    BackupRecipientsRequest,
    BackupRecipientsView,
    EncryptedSecretValue,
    EncryptionKeysView,
    SecretCreation,
    SecretGrant,
    SecretRotation,
    SecretRotationReply,
    SecretVersionView,
    SecretView,
)
from swarmlet.api.transactions import wait_for_feature_level
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault, get_backup_recipients
from swarmlet.model import transaction
from swarmlet.model.frozen import decode
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.secrets import (
    EXTERNAL_NAME_PATTERN,
    RECIPIENTS,
    SECRET_VALUES,
    SECRETS,
    VALUE_BYTES_MAX,
    BackupRecipients,
    DataKeyId,
    Secret,
    SecretKind,
    secret_id,
    secret_owner_stack,
)
from swarmlet.model.state import ClusterState
from swarmlet.workloads.secrets import changes
from swarmlet.workloads.secrets.changes import SecretWrites

routes = ApiRoutes()


class RecipientQuery(Query):
    """The query parameter that gives the public key for which a value is encrypted."""

    for_: str = ""


@routes.get("/v1/encryption-keys", query=ReadQuery, returns=EncryptionKeysView)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def encryption_keys(request: web.Request) -> web.Response:
    """Return the public keys for which clients encrypt secret values."""
    peer = request.app[PEER]
    await wait_for_feature_level(peer)
    state = (await read_cluster_snapshot(request)).state
    keys = peer.vault.voter_wrapping_keys(state)
    return json_response(EncryptionKeysView(keys=keys), state.revision)


@routes.get_view("/v1/configs")
@routes.get_view("/v1/secrets")
@requires_permission(Permission.READ, PermissionScope.FILTERED)
def list_secrets(snapshot: ClusterSnapshot, request: web.Request) -> list[SecretView]:
    """List secrets or configs, with their versions and the services that mount them."""
    state, principal = snapshot.state, principal_of(request)
    users: dict[str, set[str]] = {}
    for id_ in filter(principal.can_read, state.services):
        for file in state.services[id_].value.spec.template.files:
            users.setdefault(file.value, set()).add(id_)
    own_stacks = [stack for stack in state.stacks if principal.can_read(stack)]

    def is_seen(secret: Secret) -> bool:
        is_named = principal.has_permission(Permission.READ) or any(map(principal.can_read, secret.stacks))
        return secret.kind is _kind(request) and (is_named or any(map(secret.is_mountable_by, own_stacks)))

    stored_secrets = (stored.value for _, stored in sorted(state.tables[SECRETS].objects.items()))
    lost = request.app[PEER].vault.find_lost_data_keys(state)
    return [_view(state, candidate, users, lost) for candidate in stored_secrets if is_seen(candidate)]


def _view(state: ClusterState, secret: Secret, users: dict[str, set[str]], lost: set[DataKeyId]) -> SecretView:
    versions = [
        SecretVersionView.from_sources(
            version,
            is_current=version.id == secret.current,
            is_lost=version.value_key.by in lost,
            services=sorted(users.get(version.id, ())),
        )
        for version in changes.secret_values_of(state, secret.id)
    ]
    owner = secret_owner_stack(secret.name)
    return SecretView(name=secret.name, stacks=[owner] if owner else list(secret.stacks), versions=versions)


@routes.post("/v1/configs/{name}", body=SecretCreation)
@routes.post("/v1/secrets/{name}", body=SecretCreation)
@requires_permission(Permission.OPERATE)
async def create_secret(request: web.Request) -> web.Response:
    """Create an external secret or config."""
    vault, wanted = request.app[PEER].vault, await parse_body(request, SecretCreation)
    if not re.fullmatch(EXTERNAL_NAME_PATTERN, request.match_info["name"]):
        raise web.HTTPBadRequest(text="not a valid name: use letters, digits and _ . - (a letter or digit first)")
    secret = Secret(kind=_kind(request), name=request.match_info["name"], stacks=tuple(wanted.stacks))
    envelope = parse_secret_value(vault, secret.id, wanted.value)
    return await commit_and_respond(
        request,
        lambda state: changes.build_secret_creation(state, SecretWrites(state, vault, time.time()), secret, envelope),
    )


@routes.post("/v1/configs/{name}/rotate", body=SecretRotation, returns=SecretRotationReply)
@routes.post("/v1/secrets/{name}/rotate", body=SecretRotation, returns=SecretRotationReply)
@requires_permission(Permission.DEPLOY, PermissionScope.FILTERED)
async def rotate_secret(request: web.Request) -> web.Response:
    """Store a new version of a secret or config, and update all services that mount it."""
    owner = secret_owner_stack(request.match_info["name"])
    check_permission(principal_of(request), Permission.OPERATE if owner is None else Permission.DEPLOY, owner)
    vault, id_, wanted = request.app[PEER].vault, _id(request), await parse_body(request, SecretRotation)
    envelope = parse_secret_value(vault, id_, wanted.value)
    if is_dry_run(request):
        # Use a random value: "nothing would change" would confirm a guess without an audit record.
        envelope = SecretEnvelope.encrypt(os.urandom(max(envelope.size_bytes, 16)))
    revision, change = await commit_or_plan(
        request,
        lambda state: changes.build_secret_rotation(
            state, SecretWrites(state, vault, time.time()), id_, envelope, wanted.signal
        ),
    )
    services = (
        decode(Service, value) for key, value in change.final_values().items() if value and key.startswith(SERVICES)
    )
    revisions: dict[str, str] = {service.id: service.revision for service in services}
    return json_response(
        SecretRotationReply(revision=revision, changed=bool(change.operations), revisions=revisions), revision
    )


@routes.put("/v1/configs/{name}/stacks", body=SecretGrant)
@routes.put("/v1/secrets/{name}/stacks", body=SecretGrant)
@requires_permission(Permission.OPERATE)
async def allow_secret(request: web.Request) -> web.Response:
    """Set the stacks that may mount a secret or config."""
    wanted = await parse_body(request, SecretGrant)
    return await commit_and_respond(
        request, lambda state: changes.build_secret_sharing(state, _id(request), wanted.stacks)
    )


@routes.delete("/v1/configs/{name}")
@routes.delete("/v1/secrets/{name}")
@requires_permission(Permission.OPERATE)
async def remove_secret(request: web.Request) -> web.Response:
    """Delete an external secret or config that no service mounts."""
    return await commit_and_respond(request, lambda state: changes.build_secret_removal(state, _id(request)))


@routes.get("/v1/configs/{name}/value", query=(ReadQuery, RecipientQuery), returns=EncryptedSecretValue)
@routes.get("/v1/secrets/{name}/value", query=(ReadQuery, RecipientQuery), returns=EncryptedSecretValue)
@requires_permission(Permission.READ_SECRETS, PermissionScope.FILTERED, by_voter=True)
async def reveal_secret(request: web.Request) -> web.Response:
    """Return the current value, encrypted for the X25519 public key in `for`."""
    check_permission(principal_of(request), Permission.READ_SECRETS, secret_owner_stack(request.match_info["name"]))
    state, public = (await read_cluster_snapshot(request)).state, parse_query(request, RecipientQuery).for_
    secret = changes.require_secret(state, _id(request)).value
    envelope = request.app[PEER].vault.load_envelope(state, state.tables[SECRET_VALUES].objects[secret.current].value)
    return json_response(
        EncryptedSecretValue(text=envelope.text, keys={public: envelope.wrap_key_for(public, secret.id)}),
        state.revision,
    )


@routes.get_view("/v1/recipients")
@requires_permission(Permission.ADMINISTER)
def show_recipients(snapshot: ClusterSnapshot, _request: web.Request) -> BackupRecipientsView:
    """Return the age public keys that can decrypt the secrets in backups."""
    return BackupRecipientsView(recipients=list(get_backup_recipients(snapshot.state)))


@routes.put("/v1/recipients", body=BackupRecipientsRequest)
@requires_permission(Permission.ADMINISTER)
async def set_recipients(request: web.Request) -> web.Response:
    """Set the age public keys that can decrypt future backups."""
    from swarmlet.cluster.pki.age import validate_age_recipient

    vault, wanted = request.app[PEER].vault, await parse_body(request, BackupRecipientsRequest)
    recipients = tuple(sorted(set(map(validate_age_recipient, wanted.recipients))))

    def make(state: ClusterState) -> transaction.Transaction:
        before = state.tables[RECIPIENTS].objects.get("backup")
        change = transaction.build_write(BackupRecipients(recipients=recipients), before, "set the backup recipients")
        return change.merge(vault.wrap_data_keys_for(state, people=recipients) or changes.NOTHING)

    return await commit_and_respond(request, make)


def parse_secret_value(vault: Vault, secret: str, value: EncryptedSecretValue | str) -> SecretEnvelope:
    """Convert a submitted value, encrypted or base64, to an envelope. Raises `BadEnvelope` or `HTTPBadRequest`."""
    if isinstance(value, EncryptedSecretValue):
        envelope = vault.unwrap_client_secret(secret, value.text, value.keys)
    else:
        try:
            envelope = SecretEnvelope.encrypt(b64decode(value, validate=True))
        except ValueError:
            raise web.HTTPBadRequest(text=f"the value of {secret} is not base64") from None
    if envelope.size_bytes > VALUE_BYTES_MAX:
        raise web.HTTPBadRequest(text=f"the value of {secret} has more than {VALUE_BYTES_MAX:,} bytes: use a volume")
    return envelope


def _kind(request: web.Request) -> SecretKind:
    is_config = request.path.startswith((ROOT + "configs", DRY_RUN_PREFIX + "configs"))
    return SecretKind.CONFIG if is_config else SecretKind.SECRET


def _id(request: web.Request) -> str:
    return secret_id(_kind(request), request.match_info["name"])
