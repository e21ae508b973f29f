"""Build the transactions that create, rotate, share, remove and deploy secrets and configs.

- A template refers to a value by id, so a new value is a new revision with a normal rollout and rollback.
- An identical value that is still stored is reused, so redeploying the same files changes nothing.
- No value is decrypted here, except for the index of a bundle.
"""

import secrets
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence

from aiohttp import web
from msgspec.structs import replace

from swarmlet.api.schema import EncryptedSecretValue
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.bundles import BUNDLE_NAME_MARK, BundleIndex
from swarmlet.model.objects import SERVICES, Service
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.model.secrets import (
    SECRET_VALUES,
    SECRETS,
    VALUE_BYTES_MAX,
    Ciphertext,
    Secret,
    SecretKind,
    SecretValue,
    secret_owner_stack,
)
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.admission.refusals import RefusalKind
from swarmlet.workloads.controllers.stacks.commands import build_secret_rollout

ID_BYTES = 12
TASK_FILES_BYTES_MAX = 8 << 20
"""Nodes keep configs and secrets in memory, once for each mount of each task."""
NOTHING = Transaction((), ())


class SecretWrites:
    """A collector of the secrets and secret values that one transaction writes."""

    def __init__(self, state: ClusterState, vault: Vault, now: float) -> None:
        self._state = state
        self._vault = vault
        self._now = now
        self._secrets: dict[str, Secret] = {}
        """The secrets as the transaction will write them, by id."""
        self._originals: dict[str, Versioned[Secret] | None] = {}
        """Each secret as first read, since the state may change while a deploy waits."""
        self._new_values: list[tuple[SecretValue, SecretEnvelope]] = []
        self._encryption: tuple[Transaction, Callable[[bytes], Ciphertext]] | None = None
        """The data key's transaction, which must be committed with the values, and the function that encrypts."""

    def track_secret(self, secret: Secret) -> Secret:
        """Add a secret to the transaction and return its pending or stored version, or the given one if it is new."""
        stored = self._originals.setdefault(secret.id, self._state.tables[SECRETS].objects.get(secret.id))
        return self._secrets.setdefault(secret.id, stored.value if stored else secret)

    def find_identical_value(self, secret: str, envelope: SecretEnvelope) -> str | None:
        """Return the id of the secret's latest value with the same content, or None."""
        state = self._state
        vault = self._vault
        candidates = [(value, pending) for value, pending in self._new_values if value.secret == secret]
        for value in secret_values_of(state, secret):
            if not vault.is_data_key_missing(state, value.value_key):
                candidates.append((value, vault.load_envelope(state, value)))

        for value, candidate in candidates:
            if candidate.has_same_plaintext(envelope):
                return value.id
        return None

    def set(self, secret: Secret, envelope: SecretEnvelope) -> str:
        """Make the envelope the secret's current value, reusing an identical one, and return the value's id."""
        id_ = self.find_identical_value(secret.id, envelope)
        if id_ is None:
            id_ = secrets.token_hex(ID_BYTES)
            self.write_version(secret, id_, envelope)
        return self.select(secret, id_)

    def select(self, secret: Secret, id_: str) -> str:
        """Make a stored or pending value the secret's current one, and return its id."""
        self._secrets[secret.id] = self.track_secret(secret).model_copy(update={"current": id_})
        return id_

    def write_version(self, secret: Secret, id_: str, envelope: SecretEnvelope, signal: int = 0) -> None:
        """Store the envelope under `id_` as the secret's next version, encrypting its key with the data key."""
        self._encryption = self._encryption or self._vault.prepare_encryption(self._state)
        _, encrypt = self._encryption
        # A bundle is a set of project files. Its value is an index of encrypted chunks in the registry.
        is_bundle = BUNDLE_NAME_MARK in secret.name
        secret = self.track_secret(secret)
        value = SecretValue(
            id=id_,
            secret=secret.id,
            version=secret.versions + 1,
            created_at=self._now,
            text=envelope.text,
            value_key=encrypt(envelope.value_key),
            signal=signal,
            bundle=BundleIndex.model_validate_json(envelope.decrypt()).reference if is_bundle else None,
        )
        self._new_values.append((value, envelope))
        self._secrets[secret.id] = secret.model_copy(update={"versions": value.version})

    def merge_into(self, change: Transaction) -> Transaction:
        """Return the change with all collected writes added; it stays empty if nothing changes."""
        return change.merge(self.build(guards_unchanged=bool(change.operations)))

    def build(self, *, guards_unchanged: bool) -> Transaction:
        """Return the collected writes.

        Args:
            guards_unchanged: Write unchanged secrets too, as any change that uses them must. It then fails if one of
                them was modified after it was read.
        """
        tables = self._state.tables
        steps: list[Transaction] = []
        if self._encryption:
            data_key_transaction, _encrypt = self._encryption
            steps.append(data_key_transaction)
        steps += [build_write(value, tables[SECRET_VALUES].objects.get(value.id)) for value, _ in self._new_values]
        for secret in self._secrets.values():
            stored = self._originals[secret.id]
            is_new_or_changed = stored is None or stored.value != secret
            if guards_unchanged or is_new_or_changed:
                steps.append(build_write(secret, stored))
        return merge_all(steps)


def encrypt_stack_files(
    state: ClusterState, writes: SecretWrites, spec: StackSpec, client_envelopes: Mapping[str, SecretEnvelope]
) -> StackSpec:
    """Store the stack's secret and config contents encrypted, and return its spec with references to them.

    `client_envelopes` holds the values that the client has encrypted, by secret id. An external secret that does not
    exist gets no reference, and admission rejects it. Mounts of relative paths are left unchanged.

    Raises `AdmissionError` if the files of a task would take too much of its node's memory.
    """

    def encrypt(file: FileMount) -> tuple[FileMount, int]:
        """Return the file with its reference, and its size in base64."""
        if file.path:  # a mount of a relative path
            return file, 0
        if file.is_external:
            stored = state.tables[SECRETS].objects.get(file.secret_id)
            if stored is None:
                return file, 0
            value = state.tables[SECRET_VALUES].objects[writes.track_secret(stored.value).current].value
            return file.with_secret_reference(file.source, value.id), len(value.text)
        envelope = client_envelopes.get(file.secret_id) or SecretEnvelope.encrypt(file.content)
        id_ = writes.set(Secret(kind=file.kind, name=file.source), envelope)
        return file.with_secret_reference(file.source, id_), len(envelope.text)

    services = {}
    for name, service in spec.services.items():
        encrypted = [encrypt(file) for file in service.template.files]
        base64_length = sum(length for _, length in encrypted)
        # Four base64 characters encode three bytes.
        size_bytes = base64_length * 3 // 4
        if size_bytes > TASK_FILES_BYTES_MAX:
            message = f"its configs and secrets exceed {format_size(TASK_FILES_BYTES_MAX)} together: mount a directory"
            raise AdmissionError(
                AdmissionRefusal("task-files", f"{SERVICES}{spec.name}.{name}", message, key="configs")
            )
        services[name] = service.with_files(file for file, _ in encrypted)
    return spec.model_copy(update={"services": services})


def build_secret_creation(
    state: ClusterState, writes: SecretWrites, secret: Secret, envelope: SecretEnvelope
) -> Transaction:
    """Return the transaction that creates a secret or config. Raises `AdmissionError` if it exists."""
    if secret.id in state.tables[SECRETS].objects:
        raise _conflict_error(
            secret, "secret-exists", f"already exists: `{secret.kind.format_command('rotate')}` changes its value"
        )
    writes.set(secret, envelope)
    return writes.merge_into(replace(NOTHING, reason=f"create {secret.kind} {secret.name}"))


def build_secret_rotation(
    state: ClusterState, writes: SecretWrites, id_: str, envelope: SecretEnvelope, signal: int
) -> Transaction:
    """Return the transaction that rotates a secret's value. Raises `AdmissionError`.

    With a signal the current value is overwritten in place. Services that refer to another value get a new revision.
    """
    secret = require_secret(state, id_).value
    value_id = secret.current
    # Without a signal (0), the value gets another id, which changes the services' templates and so replaces their
    # tasks. With a signal the id stays, and the nodes update the files of the running tasks.
    if not signal:
        value_id = writes.set(secret, envelope)
    else:
        is_unchanged = writes.find_identical_value(id_, envelope) == value_id
        if not is_unchanged:
            writes.write_version(secret, value_id, envelope, signal)

    change = replace(NOTHING, reason=f"rotate {secret.kind} {secret.name}")
    for stack in sorted({service.stack for service in services_using_secret(state, id_)}):
        change = change.merge(build_secret_rollout(state, stack, id_, value_id))
    return writes.merge_into(change)


def build_secret_sharing(state: ClusterState, id_: str, stacks: Sequence[str]) -> Transaction:
    """Return the transaction that sets which stacks may mount an external secret. Raises `AdmissionError`."""
    stored = require_secret(state, id_)
    after = stored.value.model_copy(update={"stacks": tuple(stacks)})
    if secret_owner_stack(after.name):
        raise _conflict_error(after, "secret-of-stack", "belongs to its stack: create an external one to share it")
    users = services_using_secret(state, id_)
    excluded_users = [service for service in users if not after.is_mountable_by(service.stack)]
    _refuse_in_use(after, excluded_users)
    return build_write(after, stored, f"allow {after.kind} {after.name} for {format_name_list(stacks) or 'no stack'}")


def build_secret_removal(state: ClusterState, id_: str) -> Transaction:
    """Return the transaction that deletes an unused external secret and all its values. Raises `AdmissionError`."""
    stored = require_secret(state, id_)
    if secret_owner_stack(stored.value.name):
        raise _conflict_error(
            stored.value, "secret-of-stack", "belongs to its stack, and is removed when no revision mounts it"
        )
    _refuse_in_use(stored.value, services_using_secret(state, id_))
    change = stored.build_delete(f"remove {stored.value.kind} {stored.value.name}")
    for stored_value in state.tables[SECRET_VALUES].by["secret"].get(id_, {}).values():
        change = change.merge(stored_value.build_delete())
    return change


def require_secret(state: ClusterState, id_: str) -> Versioned[Secret]:
    """Return the stored secret, or raise `AdmissionError` without listing others, which the caller may not see."""
    stored = state.tables[SECRETS].objects.get(id_)
    if stored is None:
        kind, _, name = id_.partition("/")
        message = f"there is no {kind} '{name}': see `{SecretKind(kind).format_command('ls')}`"
        raise AdmissionError(AdmissionRefusal("unknown-secret", SECRETS + id_, message, RefusalKind.UNKNOWN))
    return stored


def secret_values_of(state: ClusterState, secret: str) -> list[SecretValue]:
    """Return the secret's stored values, newest first."""
    stored_values = state.tables[SECRET_VALUES].by["secret"].get(secret, {}).values()
    return sorted((stored.value for stored in stored_values), key=lambda value: -value.version)


def services_using_secret(state: ClusterState, secret: str) -> list[Service]:
    """Return the services that mount the secret."""
    users = []
    for _, stored in sorted(state.services.items()):
        service = stored.value
        if any(file.secret_id == secret for file in service.spec.template.files):
            users.append(service)
    return users


def _refuse_in_use(secret: Secret, users: Sequence[Service]) -> None:
    """Raise `AdmissionError` if there are any `users`, the services that mount the secret."""
    if users:
        message = f"is mounted by {format_name_list([user.id for user in users])}: deploy without it first"
        raise _conflict_error(secret, "secret-in-use", message)


def _conflict_error(secret: Secret, rule: str, message: str) -> AdmissionError:
    text = f"the {secret.kind} '{secret.name}' {message}"
    return AdmissionError(AdmissionRefusal(rule, secret.key, text, RefusalKind.CONFLICT))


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
