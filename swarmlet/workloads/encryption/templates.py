"""Encrypt and decrypt the private fields and texts of a spec (`model.encrypted_fields`).

A value that the service has or once had keeps its stored form, so redeploying the same file changes nothing.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from msgspec import msgpack

from swarmlet.cluster.pki.vault import NoDataKey, SecretUndecryptable, Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.model.encrypted_fields import (
    TEXT_MARK,
    FieldValue,
    SensitiveField,
    build_decrypted_update,
    build_encrypted_update,
    convert_sensitive_texts,
    decrypt_container_texts,
    decrypt_driver_options,
    decrypt_texts,
    get_field_ciphertexts,
    get_plaintext_fields,
    list_encrypted_texts,
)
from swarmlet.model.ids import ServiceId, StackName, service_id, stack_of
from swarmlet.model.mount_options import convert_option_values, identify_share, list_option_values
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import Mount, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.volumes import find_volumes_named
from swarmlet.workloads.encryption import state_keys

ATTEMPTS_MAX = 5


async def ensure_state_key(consensus: Consensus, vault: Vault) -> StateKey:
    """Return the current state key, and create one if needed. Raises `NoDataKey`, and what `Consensus.submit` does."""
    if consensus.replica.state.feature_level is None:
        await consensus.read_barrier()  # a node that has just joined has not received the keys yet
    for _ in range(ATTEMPTS_MAX):
        state = consensus.replica.state
        if (key := state_keys.current_state_key(state, vault)) is not None:
            return key
        await consensus.submit(state_keys.create_state_key(state, vault))
    raise NoDataKey


def encrypt_template_fields(
    state: ClusterState, vault: Vault, key: StateKey, service: ServiceId, template: TaskTemplate
) -> dict[str, object]:
    """Return the template update that encrypts its plaintext private fields."""
    update: dict[str, object] = {}
    for field, value in get_plaintext_fields(template).items():
        text = state_keys.encrypt(state, vault, key, _place(service, field), msgpack.encode(value, order="sorted"))
        update |= build_encrypted_update(field, value, b64encode(text).decode())
    return update


def encrypt_templates(state: ClusterState, vault: Vault, key: StateKey | None, stack: StackSpec) -> StackSpec:
    """Encrypt the private fields of a stack for a deploy. Without a key (dry run), new values stay plaintext."""
    services = {}
    encrypt = build_text_encryptor(state, vault, key, stack.name)
    for name, spec in convert_sensitive_texts(stack.services, encrypt).items():
        service = service_id(StackName(stack.name), name)
        update = encrypt_template_fields(state, vault, key, service, spec.template) if key else {}
        update |= _as_stored_before(state, vault, service, spec.template)
        update["mounts"] = tuple(_encrypt_mount(state, vault, key, mount) for mount in spec.template.mounts)
        services[name] = spec.model_copy(update={"template": spec.template.model_copy(update=update)})
    return stack.model_copy(update={"services": services})


def build_text_encryptor(state: ClusterState, vault: Vault, key: StateKey | None, stack: str) -> Callable[[str], str]:
    """Return a function that gives a stack's text its stored form. Without a key, a new text stays plaintext."""
    stored_texts = _find_stored_texts(state, vault, stack)

    def encrypt(text: str) -> str:
        if stored_text := stored_texts.get(text):
            return stored_text
        return encrypt_text(state, vault, key, stack, text) if key else text

    return encrypt


def _encrypt_mount(state: ClusterState, vault: Vault, key: StateKey | None, mount: Mount) -> Mount:
    """Encrypt the values in a mount's options. Those of an existing volume keep their form, since it is compared."""
    options = mount.driver_options
    if not list_option_values(options):
        return mount
    for stored in _list_stored_options(state, mount.source):
        if decrypt_driver_options(stored, partial(decrypt_text, state, vault)) == options:
            return mount.model_copy(update={"driver_options": stored})
    if key is None:
        return mount
    encrypt = partial(encrypt_text, state, vault, key, identify_share(options))
    return mount.model_copy(update={"driver_options": convert_option_values(options, encrypt)})


def _list_stored_options(state: ClusterState, source: str) -> Iterator[dict[str, str]]:
    """Yield the stored options of a volume name. A tmpfs, or a volume that no task has used yet, has no record."""
    for volume in find_volumes_named(state, source):
        yield volume.driver_options
    for stored in state.services.values():
        for mount in stored.value.spec.template.mounts:
            if mount.source == source:
                yield mount.driver_options


def _list_stored_specs(state: ClusterState, service: ServiceId) -> list[ServiceSpec]:
    """Return a service's current and former specs, newest first."""
    specs = []
    if service in state.services:
        specs.append(state.services[service].value.spec)
    history = state.history.get(service, {})
    for _, entry in sorted(history.items(), reverse=True):
        specs.append(entry.value.spec)
    return specs


def _as_stored_before(
    state: ClusterState, vault: Vault, service: ServiceId, desired: TaskTemplate
) -> dict[str, object]:
    """Return the template update that gives each field the newest stored form of the same value, if there is one."""
    stored_specs = _list_stored_specs(state, service)
    update: dict[str, object] = {}
    for field, value in get_plaintext_fields(desired).items():
        for spec in stored_specs:
            if _try_decrypt(state, vault, service, spec.template, field) == value:
                update[field.value] = getattr(spec.template, field.value)
                update[field.ciphertext_field] = getattr(spec.template, field.ciphertext_field)
                break
    return update


def _find_stored_texts(state: ClusterState, vault: Vault, stack: str) -> dict[str, str]:
    """Return a stack's encrypted texts by plaintext. Services that share a volume must store equal hooks."""
    specs = []
    for service in state.services:
        if stack_of(service) == stack:
            specs += _list_stored_specs(state, service)

    texts_by_plaintext = {}
    for text in sorted(list_encrypted_texts(tuple(specs))):
        plaintext = decrypt_text(state, vault, text)
        if plaintext is not None:
            texts_by_plaintext[plaintext] = text
    return texts_by_plaintext


def encrypt_text(state: ClusterState, vault: Vault, key: StateKey, stack: str, text: str) -> str:
    """Return the stored form of one of a stack's sensitive texts."""
    ciphertext = state_keys.encrypt(state, vault, key, STACKS + stack, text.encode())
    return f"{TEXT_MARK}{stack}:{b64encode(ciphertext).decode()}"


def decrypt_text(state: ClusterState, vault: Vault, text: str) -> str | None:
    """Return the plaintext of an encrypted text, or None if this node cannot decrypt it."""
    stack, _, ciphertext = text.removeprefix(TEXT_MARK).partition(":")
    with suppress(NoDataKey, SecretUndecryptable, ValueError):
        return state_keys.decrypt(state, vault, STACKS + stack, b64decode(ciphertext)).decode()
    return None


def decrypt_template_field(
    state: ClusterState, vault: Vault, service: ServiceId, template: TaskTemplate, field: SensitiveField
) -> FieldValue:
    """Return the plaintext of a private template field. Raises `NoDataKey` or `SecretUndecryptable`."""
    stored: FieldValue = getattr(template, field) or ()
    text = getattr(template, field.ciphertext_field)
    if not text:
        return stored
    plaintext = state_keys.decrypt(state, vault, _place(service, field), b64decode(text))
    if isinstance(stored, dict):
        return stored | msgpack.decode(plaintext, type=dict[str, str])  # in the file's order
    return msgpack.decode(plaintext, type=tuple[str, ...])


def decrypt_template_fields(
    vault: Vault, state: ClusterState, service: ServiceId, template: TaskTemplate
) -> dict[str, object]:
    """Return the template update that decrypts the fields this node has the key for."""
    plaintexts = {}
    for field in get_field_ciphertexts(template):
        plaintext = _try_decrypt(state, vault, service, template, field)
        if plaintext is not None:
            plaintexts[field] = plaintext
    update = build_decrypted_update(plaintexts)
    decrypted = decrypt_container_texts(template, stack_of(service), partial(decrypt_text, state, vault))
    return {**update, "options": decrypted.options, "mounts": decrypted.mounts}


def decrypt_spec(state: ClusterState, vault: Vault, service: ServiceId, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with its fields decrypted where possible. It is for display and must never be stored."""
    spec = decrypt_texts(spec, stack_of(service), partial(decrypt_text, state, vault))
    update = decrypt_template_fields(vault, state, service, spec.template)
    return spec.model_copy(update={"template": spec.template.model_copy(update=update)})


def _try_decrypt(
    state: ClusterState, vault: Vault, service: ServiceId, template: TaskTemplate, field: SensitiveField
) -> FieldValue | None:
    try:
        return decrypt_template_field(state, vault, service, template, field)
    except (NoDataKey, SecretUndecryptable):
        return None


def _place(service: ServiceId, field: SensitiveField) -> str:
    return f"{SERVICES}{service}/{field}"
