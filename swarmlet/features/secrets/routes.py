"""Routes for secrets, configs and backup recipients.

An external secret belongs to the cluster and is managed by operators. One defined in a Compose file (`STACK:NAME`)
belongs to its stack. Values are only ever returned encrypted, for a key that the caller supplies.
"""

import os
import re

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import EncryptedSecretValue, WriteReply
from swarmlet.api.transactions import wait_for_feature_level
from swarmlet.cluster.pki.envelope import SecretEnvelope, count_plaintext_bytes
from swarmlet.cluster.pki.vault import get_backup_recipients
from swarmlet.features.secrets import changes, endpoints
from swarmlet.features.secrets.changes import SecretWrites, parse_secret_value
from swarmlet.features.secrets.endpoints import RecipientQuery
from swarmlet.features.secrets.rotation_gate import gate_rotation
from swarmlet.features.secrets.schema import (
    BackupRecipientsRequest,
    BackupRecipientsView,
    EncryptionKeysView,
    SecretCreation,
    SecretGrant,
    SecretRotation,
    SecretRotationReply,
    SecretVersionView,
    SecretView,
)
from swarmlet.model import transaction
from swarmlet.model.access import Permission
from swarmlet.model.frozen import decode
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.secrets import (
    EXTERNAL_NAME_PATTERN,
    RECIPIENTS,
    SECRET_VALUES,
    SECRETS,
    BackupRecipients,
    DataKeyId,
    Secret,
    SecretKind,
    SecretValue,
    secret_id,
    secret_owner_stack,
)
from swarmlet.model.stack_variables import GENERATED_BYTES
from swarmlet.model.state import ClusterState

routes = Routes()


@routes.handle(endpoints.GET_ENCRYPTION_KEYS)
async def encryption_keys(call: Call) -> EncryptionKeysView:
    """Return the public keys for which clients encrypt secret values."""
    agent = call.agent
    await wait_for_feature_level(agent)  # so that a write just after an upgrade can use the new features
    state = (await call.read_snapshot()).state
    keys = agent.vault.voter_wrapping_keys(state)
    return EncryptionKeysView(keys=keys)


@routes.view(endpoints.CONFIGS.list)
@routes.view(endpoints.SECRETS.list)
def list_secrets(snapshot: ClusterSnapshot, call: Call) -> list[SecretView]:
    """List secrets or configs, with their versions and the services that mount them."""
    state = snapshot.state
    principal = call.principal

    # The services that mount each value, as far as the caller may see them.
    services_by_value: dict[str, set[str]] = {}
    for id_ in filter(principal.can_read, state.services):
        for file in state.services[id_].value.spec.template.files:
            services_by_value.setdefault(file.value, set()).add(id_)
    own_stacks = [stack for stack in state.stacks if principal.can_read(stack)]

    def is_visible(secret: Secret) -> bool:
        """Return whether the secret is of the requested kind, and the caller may read it or mount it in a stack."""
        # The caller needs read access to the whole cluster, or to a stack with which the secret is shared.
        may_read = principal.has_permission(Permission.READ) or any(map(principal.can_read, secret.stacks))
        return secret.kind is _requested_kind(call) and (may_read or any(map(secret.is_mountable_by, own_stacks)))

    stored_secrets = (stored.value for _, stored in sorted(state.tables[SECRETS].objects.items()))
    lost_data_keys = call.agent.vault.find_lost_data_keys(state)
    return [_view(state, secret, services_by_value, lost_data_keys) for secret in stored_secrets if is_visible(secret)]


def _view(
    state: ClusterState, secret: Secret, services_by_value: dict[str, set[str]], lost_data_keys: set[DataKeyId]
) -> SecretView:
    """Describe a secret and its versions, without their values."""
    versions = [
        SecretVersionView.from_sources(
            version,
            is_current=version.id == secret.current,
            is_lost=version.value_key.by in lost_data_keys,  # `by` is the data key that encrypted it
            services=sorted(services_by_value.get(version.id, ())),
        )
        for version in changes.secret_values_of(state, secret.id)
    ]
    owner = secret_owner_stack(secret.name)
    return SecretView(name=secret.name, stacks=[owner] if owner else list(secret.stacks), versions=versions)


@routes.handle(endpoints.CONFIGS.create)
@routes.handle(endpoints.SECRETS.create)
async def create_secret(call: Call[SecretCreation]) -> WriteReply:
    """Create an external secret or config."""
    vault = call.agent.vault
    request = call.body
    if not re.fullmatch(EXTERNAL_NAME_PATTERN, call.path["name"]):
        raise web.HTTPBadRequest(text="not a valid name: use letters, digits and _ . - (a letter or digit first)")
    secret = Secret(
        kind=_requested_kind(call),
        name=call.path["name"],
        stacks=tuple(request.stacks),
        is_supplied=not request.is_generated,
    )
    envelope = parse_secret_value(vault, secret.id, request.value)
    return await call.commit(
        lambda state: changes.build_secret_creation(state, SecretWrites(state, vault, call.now()), secret, envelope)
    )


@routes.handle(endpoints.CONFIGS.rotate)
@routes.handle(endpoints.SECRETS.rotate)
async def rotate_secret(call: Call[SecretRotation]) -> SecretRotationReply:
    """Store a new version of a secret or config, and update all services that mount it."""
    owner = secret_owner_stack(call.path["name"])
    # A stack's own secret needs the right to deploy that stack. One without an owner needs a cluster-wide right.
    check_permission(call.principal, Permission.OPERATE if owner is None else Permission.DEPLOY, owner)
    vault = call.agent.vault
    id_ = _requested_secret_id(call)
    request = call.body
    envelope = parse_secret_value(vault, id_, request.value)
    if call.is_dry_run:
        # A dry run uses a random value. With the real value, the reply "nothing would change" would let a caller
        # confirm a guess of the secret without leaving an audit record.
        envelope = SecretEnvelope.encrypt(os.urandom(max(envelope.size_bytes, 16)))  # 16 bytes cannot be guessed

    def build(state: ClusterState) -> transaction.Transaction:
        writes = SecretWrites(state, vault, call.now())
        rotation = changes.build_secret_rotation(state, writes, id_, envelope, request.signal)
        rotation = gate_rotation(state, vault, rotation, id_, call.principal.name, request.accepted_risks, call.now())
        secret = changes.require_secret(state, id_).value
        current = state.tables[SECRET_VALUES].objects.get(secret.current)
        losses = []
        if current is not None and _may_be_generated(secret, current.value):
            losses.append(_describe_loss(secret, f"The {secret.kind} {secret.name} is replaced.", is_generated=True))
        call.declare_losses(losses)
        return rotation

    await call.commit(build)

    # Report the new revision of each service that the transaction has updated.
    revisions: dict[str, str] = {}
    for key, encoded in call.committed.final_values().items():
        if encoded and key.startswith(SERVICES):  # a deleted key has no value
            service = decode(Service, encoded)
            revisions[service.id] = service.revision
    return SecretRotationReply(revision=call.revision, changed=bool(call.committed.operations), revisions=revisions)


@routes.handle(endpoints.CONFIGS.share)
@routes.handle(endpoints.SECRETS.share)
async def allow_secret(call: Call[SecretGrant]) -> WriteReply:
    """Set the stacks that may mount a secret or config."""
    request = call.body
    return await call.commit(
        lambda state: changes.build_secret_sharing(state, _requested_secret_id(call), request.stacks)
    )


@routes.handle(endpoints.CONFIGS.remove)
@routes.handle(endpoints.SECRETS.remove)
async def remove_secret(call: Call) -> WriteReply:
    """Delete an external secret or config that no service mounts."""
    id_ = _requested_secret_id(call)

    def build(state: ClusterState) -> transaction.Transaction:
        removal = changes.build_secret_removal(state, id_)
        secret = changes.require_secret(state, id_).value
        text = f"The {secret.kind} {secret.name} is deleted with all its versions."
        is_generated = any(_may_be_generated(secret, value) for value in changes.secret_values_of(state, id_))
        call.declare_losses([_describe_loss(secret, text, is_generated=is_generated)])
        return removal

    return await call.commit(build)


def _may_be_generated(secret: Secret, value: SecretValue) -> bool:
    """Return False if a value certainly came from outside the cluster."""
    if secret.is_supplied or secret_owner_stack(secret.name):
        return False
    # Earlier releases recorded no origin. Only `secret create --generate` makes a value, always of the same size.
    return value.version == 1 and count_plaintext_bytes(value.text) == 2 * GENERATED_BYTES


def _describe_loss(secret: Secret, text: str, *, is_generated: bool) -> Loss:
    if is_generated:
        text += f" Its value may have been generated, and '{secret.kind.format_command('reveal')}' still shows it."
    return Loss(kind=LossKind.SECRET, subject=secret.name, text=text, is_only_copy=is_generated)


@routes.view(endpoints.CONFIGS.reveal, by_voter=True)
@routes.view(endpoints.SECRETS.reveal, by_voter=True)
def reveal_secret(snapshot: ClusterSnapshot, call: Call[None, RecipientQuery]) -> EncryptedSecretValue:
    """Return the current value, encrypted for the X25519 public key in `for`."""
    check_permission(call.principal, Permission.READ_SECRETS, secret_owner_stack(call.path["name"]))
    state = snapshot.state
    public_key = call.query.for_
    secret = changes.require_secret(state, _requested_secret_id(call)).value
    envelope = call.agent.vault.load_envelope(state, state.tables[SECRET_VALUES].objects[secret.current].value)
    return EncryptedSecretValue(text=envelope.text, keys={public_key: envelope.wrap_key_for(public_key, secret.id)})


@routes.view(endpoints.GET_RECIPIENTS)
def show_recipients(snapshot: ClusterSnapshot, _call: Call) -> BackupRecipientsView:
    """Return the age public keys that can decrypt the secrets in backups."""
    return BackupRecipientsView(recipients=list(get_backup_recipients(snapshot.state)))


@routes.handle(endpoints.SET_RECIPIENTS)
async def set_recipients(call: Call[BackupRecipientsRequest]) -> WriteReply:
    """Set the age public keys that can decrypt future backups."""
    from swarmlet.cluster.pki.age import validate_age_recipient

    vault = call.agent.vault
    request = call.body
    recipients = tuple(sorted(set(map(validate_age_recipient, request.recipients))))

    def build_transaction(state: ClusterState) -> transaction.Transaction:
        before = state.tables[RECIPIENTS].objects.get("backup")
        change = transaction.build_write(BackupRecipients(recipients=recipients), before, "set the backup recipients")
        # The recipients can decrypt a backup only if the data keys are encrypted ("wrapped") for them.
        key_sharing = vault.wrap_data_keys_for(state, people=recipients)
        losses = []
        for recipient in before.value.recipients if before else ():
            if recipient not in recipients:
                text = f"The key {recipient} cannot decrypt future backups."
                losses.append(Loss(kind=LossKind.KEY, subject=recipient, text=text))
        call.declare_losses(losses)
        return change.merge(key_sharing or changes.NOTHING)

    return await call.commit(build_transaction)


def _requested_kind(call: Call) -> SecretKind:
    """Return whether the request is for a secret or a config. The two share their handlers."""
    is_config = call.endpoint.path.startswith(endpoints.CONFIGS.list.path)
    return SecretKind.CONFIG if is_config else SecretKind.SECRET


def _requested_secret_id(call: Call) -> str:
    return secret_id(_requested_kind(call), call.path["name"])
