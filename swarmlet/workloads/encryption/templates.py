"""Encrypt and decrypt the parts of a service spec that may hold passwords (`model.encrypted_fields`).

There are two forms. A "private field" of the template, such as the environment, is encrypted as a whole. A "text" is a
single string elsewhere in the spec, such as a probe's argument, and is encrypted in place.

A value that the service has, or had in an earlier revision, keeps its existing ciphertext. So redeploying the same file
changes nothing, even after the key was rotated.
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

KEY_CREATION_ATTEMPTS_MAX = 5


async def ensure_state_key(consensus: Consensus, vault: Vault) -> StateKey:
    """Return the key that encrypts specs, and create it if there is none.

    Raises `NoDataKey`, or any error of `Consensus.submit`.
    """
    if consensus.replica.state.feature_level is None:
        # The leader stores a feature level early on, so this copy of the store is still empty, as on a node that has
        # just joined. It must catch up to see the existing keys.
        await consensus.read_barrier()
    for _ in range(KEY_CREATION_ATTEMPTS_MAX):
        state = consensus.replica.state
        if (key := state_keys.current_state_key(state, vault)) is not None:
            return key
        # Another node may create a key first. Either way, the next iteration looks for the stored key.
        await consensus.submit(state_keys.create_state_key(state, vault))
    raise NoDataKey


def encrypt_template_fields(
    state: ClusterState, vault: Vault, key: StateKey, service: ServiceId, template: TaskTemplate
) -> dict[str, object]:
    """Return the field updates that encrypt a template's environment, command, entrypoint and labels."""
    update: dict[str, object] = {}
    for field, value in get_plaintext_fields(template).items():
        ciphertext = state_keys.encrypt(
            state, vault, key, _field_location(service, field), msgpack.encode(value, order="sorted")
        )
        update |= build_encrypted_update(field, value, b64encode(ciphertext).decode())
    return update


def encrypt_templates(state: ClusterState, vault: Vault, key: StateKey | None, stack: StackSpec) -> StackSpec:
    """Encrypt the private fields of a stack for a deploy. Without a key (dry run), new values stay plaintext."""
    services = {}
    encrypt = build_text_encryptor(state, vault, key, stack.name)
    for name, spec in convert_sensitive_texts(stack.services, encrypt).items():
        service = service_id(StackName(stack.name), name)
        update = encrypt_template_fields(state, vault, key, service, spec.template) if key else {}
        # An unchanged value keeps its existing ciphertext, so that the revision stays the same.
        update |= _reuse_stored_ciphertexts(state, vault, service, spec.template)
        update["mounts"] = tuple(_encrypt_mount(state, vault, key, mount) for mount in spec.template.mounts)
        services[name] = spec.model_copy(update={"template": spec.template.model_copy(update=update)})
    return stack.model_copy(update={"services": services})


def build_text_encryptor(state: ClusterState, vault: Vault, key: StateKey | None, stack: str) -> Callable[[str], str]:
    """Return a function that encrypts a sensitive string of a stack, reusing its existing ciphertext if it has one.

    Without a key, as in a dry run, a new string stays plaintext.
    """
    stored_texts = _find_stored_texts(state, vault, stack)

    def encrypt(text: str) -> str:
        if stored_text := stored_texts.get(text):
            return stored_text
        return encrypt_text(state, vault, key, stack, text) if key else text

    return encrypt


def _encrypt_mount(state: ClusterState, vault: Vault, key: StateKey | None, mount: Mount) -> Mount:
    """Return the mount with the values in its driver options, such as an SMB password, encrypted.

    If the volume already has the same options, their ciphertexts are reused, because admission compares them.
    """
    options = mount.driver_options
    if not list_option_values(options):
        return mount
    for stored_options in _list_stored_options(state, mount.source):
        if decrypt_driver_options(stored_options, partial(decrypt_text, state, vault)) == options:
            return mount.model_copy(update={"driver_options": stored_options})
    if key is None:
        return mount
    encrypt = partial(encrypt_text, state, vault, key, identify_share(options))
    return mount.model_copy(update={"driver_options": convert_option_values(options, encrypt)})


def _list_stored_options(state: ClusterState, source: str) -> Iterator[dict[str, str]]:
    """Yield the stored driver options for a volume name, from the volumes and from the services that mount it.

    The services are needed because a tmpfs, or a volume that no task has used yet, has no record of its own.
    """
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


def _reuse_stored_ciphertexts(
    state: ClusterState, vault: Vault, service: ServiceId, desired: TaskTemplate
) -> dict[str, object]:
    """Return field updates that reuse the newest stored ciphertext of each value that the service has had before."""
    stored_specs = _list_stored_specs(state, service)
    update: dict[str, object] = {}
    for field, value in get_plaintext_fields(desired).items():
        for spec in stored_specs:
            if _try_decrypt(state, vault, service, spec.template, field) == value:
                # An encrypted field is stored as two attributes: its placeholder, and the ciphertext.
                update[field.value] = getattr(spec.template, field.value)
                update[field.ciphertext_field] = getattr(spec.template, field.ciphertext_field)
                break
    return update


def _find_stored_texts(state: ClusterState, vault: Vault, stack: str) -> dict[str, str]:
    """Return the existing ciphertexts of all of a stack's services, by plaintext.

    They are reused across the whole stack, because services that share a volume must store equal backup commands.
    """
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
    """Encrypt one sensitive string of a stack, as `TEXT_MARK`, the stack, a colon and the ciphertext in base64."""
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
    ciphertext = getattr(template, field.ciphertext_field)
    if not ciphertext:
        return stored
    plaintext = state_keys.decrypt(state, vault, _field_location(service, field), b64decode(ciphertext))
    if isinstance(stored, dict):
        # The stored mapping has placeholder values, but keeps its keys in the order of the Compose file.
        return stored | msgpack.decode(plaintext, type=dict[str, str])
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
    """Return the plaintext of a private template field, or None if this node cannot decrypt it."""
    try:
        return decrypt_template_field(state, vault, service, template, field)
    except (NoDataKey, SecretUndecryptable):
        return None


def _field_location(service: ServiceId, field: SensitiveField) -> str:
    """Return the location to which a field's ciphertext is bound, so that no other service or field can use it."""
    return f"{SERVICES}{service}/{field}"
