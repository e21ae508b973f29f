"""Routes for secrets, configs and backup recipients.

An external secret belongs to the cluster and is managed by operators. One defined in a Compose file (`STACK:NAME`)
belongs to its stack. Values are only ever returned encrypted, for a key that the caller supplies.
"""

import os
import re
import time
from base64 import b64decode

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.queries import Query, ReadQuery
from swarmlet.api.requests import (
    PEER,
    ApiRoutes,
    answer,
    body,
    commit,
    is_dry_run,
    query,
    read,
    write,
)
from swarmlet.api.rights import Right, Scope, check_right, needs, principal_of
from swarmlet.api.schema import DRY_RUNS, ROOT
from swarmlet.api.schema.secrets import (
    RecipientsRequest,
    RecipientsView,
    RotationReply,
    SealedValue,
    SealingKeysView,
    SecretCreation,
    SecretGrant,
    SecretRotation,
    SecretVersionView,
    SecretView,
)
from swarmlet.api.transactions import level_settled
from swarmlet.cluster.pki.envelope import Envelope
from swarmlet.cluster.pki.vault import Vault, recipients_of
from swarmlet.model import transaction
from swarmlet.model.frozen import decode
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.secrets import (
    EXTERNAL_NAME,
    RECIPIENTS,
    SECRET_VALUES,
    SECRETS,
    VALUE_BYTES_MAX,
    BackupRecipients,
    DataKeyId,
    Secret,
    SecretKind,
    owner_of,
    secret_id,
)
from swarmlet.model.state import ClusterState
from swarmlet.workloads.secrets import changes
from swarmlet.workloads.secrets.changes import SecretWrites

routes = ApiRoutes()


class RecipientQuery(Query):
    """The query parameter that gives the public key for which a value is encrypted."""

    for_: str = ""


@routes.get("/v1/sealing-keys", query=ReadQuery, returns=SealingKeysView)
@needs(Right.READ, Scope.FILTERED)
async def sealing_keys(request: web.Request) -> web.Response:
    """Return the public keys for which clients encrypt secret values."""
    peer = request.app[PEER]
    await level_settled(peer)
    state = (await read(request)).state
    keys = peer.vault.public_keys(state)
    return answer(SealingKeysView(keys=keys), state.revision)


@routes.shows("/v1/configs")
@routes.shows("/v1/secrets")
@needs(Right.READ, Scope.FILTERED)
def list_secrets(snapshot: Moment, request: web.Request) -> list[SecretView]:
    """List secrets or configs, with their versions and the services that mount them."""
    state, principal = snapshot.state, principal_of(request)
    users: dict[str, set[str]] = {}
    for id_ in filter(principal.sees, state.services):
        for file in state.services[id_].value.spec.template.files:
            users.setdefault(file.value, set()).add(id_)
    own_stacks = [stack for stack in state.stacks if principal.sees(stack)]

    def is_seen(secret: Secret) -> bool:
        is_named = principal.may(Right.READ) or any(map(principal.sees, secret.stacks))
        return secret.kind is _kind(request) and (is_named or any(map(secret.is_for, own_stacks)))

    stored_secrets = (stored.value for _, stored in sorted(state.tables[SECRETS].objects.items()))
    lost = request.app[PEER].vault.lost_keys(state)
    return [_view(state, candidate, users, lost) for candidate in stored_secrets if is_seen(candidate)]


def _view(state: ClusterState, secret: Secret, users: dict[str, set[str]], lost: set[DataKeyId]) -> SecretView:
    versions = [
        SecretVersionView.of(
            version,
            is_current=version.id == secret.current,
            is_lost=version.value_key.by in lost,
            services=sorted(users.get(version.id, ())),
        )
        for version in changes.values_of(state, secret.id)
    ]
    owner = owner_of(secret.name)
    return SecretView(name=secret.name, stacks=[owner] if owner else list(secret.stacks), versions=versions)


@routes.post("/v1/configs/{name}", body=SecretCreation)
@routes.post("/v1/secrets/{name}", body=SecretCreation)
@needs(Right.OPERATE)
async def create_secret(request: web.Request) -> web.Response:
    """Create an external secret or config."""
    vault, wanted = request.app[PEER].vault, await body(request, SecretCreation)
    if not re.fullmatch(EXTERNAL_NAME, request.match_info["name"]):
        raise web.HTTPBadRequest(text="that is no name: write letters, digits and _ . - (a letter or digit first)")
    secret = Secret(kind=_kind(request), name=request.match_info["name"], stacks=tuple(wanted.stacks))
    envelope = received(vault, secret.id, wanted.value)
    return await write(
        request, lambda state: changes.created(state, SecretWrites(state, vault, time.time()), secret, envelope)
    )


@routes.post("/v1/configs/{name}/rotate", body=SecretRotation, returns=RotationReply)
@routes.post("/v1/secrets/{name}/rotate", body=SecretRotation, returns=RotationReply)
@needs(Right.DEPLOY, Scope.FILTERED)
async def rotate_secret(request: web.Request) -> web.Response:
    """Store a new version of a secret or config, and update all services that mount it."""
    owner = owner_of(request.match_info["name"])
    check_right(principal_of(request), Right.OPERATE if owner is None else Right.DEPLOY, owner)
    vault, id_, wanted = request.app[PEER].vault, _id(request), await body(request, SecretRotation)
    envelope = received(vault, id_, wanted.value)
    if is_dry_run(request):
        # Use a random value: "nothing would change" would confirm a guess without an audit record.
        envelope = Envelope.of(os.urandom(max(envelope.size_bytes, 16)))
    revision, change = await commit(
        request,
        lambda state: changes.rotated(state, SecretWrites(state, vault, time.time()), id_, envelope, wanted.signal),
    )
    services = (decode(Service, value) for key, value in change.written().items() if value and key.startswith(SERVICES))
    revisions: dict[str, str] = {service.id: service.revision for service in services}
    return answer(RotationReply(revision=revision, changed=bool(change.operations), revisions=revisions), revision)


@routes.put("/v1/configs/{name}/stacks", body=SecretGrant)
@routes.put("/v1/secrets/{name}/stacks", body=SecretGrant)
@needs(Right.OPERATE)
async def allow_secret(request: web.Request) -> web.Response:
    """Set the stacks that may mount a secret or config."""
    wanted = await body(request, SecretGrant)
    return await write(request, lambda state: changes.allowed(state, _id(request), wanted.stacks))


@routes.delete("/v1/configs/{name}")
@routes.delete("/v1/secrets/{name}")
@needs(Right.OPERATE)
async def remove_secret(request: web.Request) -> web.Response:
    """Delete an external secret or config that no service mounts."""
    return await write(request, lambda state: changes.removed(state, _id(request)))


@routes.get("/v1/configs/{name}/value", query=(ReadQuery, RecipientQuery), returns=SealedValue)
@routes.get("/v1/secrets/{name}/value", query=(ReadQuery, RecipientQuery), returns=SealedValue)
@needs(Right.READ_SECRETS, Scope.FILTERED, by_voter=True)
async def reveal_secret(request: web.Request) -> web.Response:
    """Return the current value, encrypted for the X25519 public key in `for`."""
    check_right(principal_of(request), Right.READ_SECRETS, owner_of(request.match_info["name"]))
    state, public = (await read(request)).state, query(request, RecipientQuery).for_
    secret = changes.known_secret(state, _id(request)).value
    envelope = request.app[PEER].vault.envelope(state, state.tables[SECRET_VALUES].objects[secret.current].value)
    return answer(SealedValue(text=envelope.text, keys={public: envelope.key_for(public, secret.id)}), state.revision)


@routes.shows("/v1/recipients")
@needs(Right.ADMINISTER)
def show_recipients(snapshot: Moment, _request: web.Request) -> RecipientsView:
    """Return the age public keys that can decrypt the secrets in backups."""
    return RecipientsView(recipients=list(recipients_of(snapshot.state)))


@routes.put("/v1/recipients", body=RecipientsRequest)
@needs(Right.ADMINISTER)
async def set_recipients(request: web.Request) -> web.Response:
    """Set the age public keys that can decrypt future backups."""
    from swarmlet.cluster.pki.age import checked_recipient

    vault, wanted = request.app[PEER].vault, await body(request, RecipientsRequest)
    recipients = tuple(sorted(set(map(checked_recipient, wanted.recipients))))

    def make(state: ClusterState) -> transaction.Transaction:
        before = state.tables[RECIPIENTS].objects.get("backup")
        change = transaction.write(BackupRecipients(recipients=recipients), before, "name the recipients of backups")
        return change.plus(vault.handed_to(state, people=recipients) or changes.NOTHING)

    return await write(request, make)


def received(vault: Vault, secret: str, value: SealedValue | str) -> Envelope:
    """Convert a submitted value, encrypted or base64, to an envelope. Raises `BadEnvelope` or `HTTPBadRequest`."""
    if isinstance(value, SealedValue):
        envelope = vault.received(secret, value.text, value.keys)
    else:
        try:
            envelope = Envelope.of(b64decode(value, validate=True))
        except ValueError:
            raise web.HTTPBadRequest(text=f"the value of {secret} is not base64") from None
    if envelope.size_bytes > VALUE_BYTES_MAX:
        raise web.HTTPBadRequest(text=f"the value of {secret} has more than {VALUE_BYTES_MAX:,} bytes: use a volume")
    return envelope


def _kind(request: web.Request) -> SecretKind:
    is_config = request.path.startswith((ROOT + "configs", DRY_RUNS + "configs"))
    return SecretKind.CONFIG if is_config else SecretKind.SECRET


def _id(request: web.Request) -> str:
    return secret_id(_kind(request), request.match_info["name"])
