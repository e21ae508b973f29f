"""Record where a deploy puts a database's new login, so that a rollback can keep it without decrypting anything."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from urllib.parse import quote, quote_plus

from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.model.deployments import Deployment
from swarmlet.model.objects import Service
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.stack_memory import LoginChange, LoginHolder, StackMemory
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.memory.passwords import FILE_SUFFIX, Login, find_file, index_changed_logins, list_known_logins

_DERIVED_FIELDS = {"salt", "linked_revisions"}
_UNCOPIED_FIELDS = {"image", "mounts"}
"""A short password, such as `postgres`, may occur in these by chance."""


def remember_login_change(
    before: ClusterState, after: ClusterState, vault: Vault, memory: StackMemory, deployment: Deployment
) -> StackMemory:
    """Return a memory with the logins that a newly activated deployment changes, if it changes any."""
    changed = index_changed_logins(before, after, vault, memory)
    if not changed:
        return memory
    services = {service.spec.name: service for service in list_services(after, memory.stack)}
    texts = set[str]()
    for name, logins in changed.items():
        template = _decrypt_template(after, vault, services[name])
        for login in logins:
            texts.update(_spell_login(after, vault, template, login))

    holders = []
    for name, service in services.items():
        stored = before.services.get(service.id)
        template = _decrypt_template(after, vault, service)
        old_template = _decrypt_template(before, vault, stored.value) if stored else TaskTemplate(image=template.image)
        holder = _find_holder(after, vault, name, old_template, template, texts)
        if holder.fields or holder.files or name in changed:
            roles = {"is_server": name in changed, "has_other_changes": holder.has_other_changes or stored is None}
            holders.append(holder.model_copy(update=roles))
    change = LoginChange(
        deployment=deployment.number,
        at=deployment.activated_at,
        earlier=tuple(list_known_logins(before, vault, memory).values()),
        holders=tuple(holders),
    )
    return memory.model_copy(update={"login_change": change})


def _find_holder(
    state: ClusterState, vault: Vault, name: str, old: TaskTemplate, new: TaskTemplate, texts: Collection[str]
) -> LoginHolder:
    old_leaves = set(_list_leaves(old.model_dump(mode="json", exclude={"files", *_DERIVED_FIELDS})))
    new_leaves = set(_list_leaves(new.model_dump(mode="json", exclude={"files", *_DERIVED_FIELDS})))
    login_paths = set()
    for path, value in new_leaves - old_leaves:
        is_file_variable = path[0] == "environment" and path[-1].endswith(FILE_SUFFIX)
        login_text = _read_file(state, vault, find_file(new, value)) if is_file_variable else value
        if path[0] not in _UNCOPIED_FIELDS and any(text in login_text for text in texts):
            login_paths.add(path)
    login_targets = set()
    for file in set(new.files).difference(old.files):
        content = _read_file(state, vault, file)
        if any(text in content for text in texts):
            login_targets.add(file.target)

    changed_paths = {path for path, _ in old_leaves ^ new_leaves}
    changed_targets = {file.target for file in set(old.files).symmetric_difference(new.files)}
    return LoginHolder(
        service=name,
        fields=tuple(sorted({path[0] for path in login_paths})),
        files=tuple(sorted(login_targets)),
        has_other_changes=changed_paths != login_paths or changed_targets != login_targets,
    )


def _spell_login(state: ClusterState, vault: Vault, template: TaskTemplate, login: Login) -> set[str]:
    """Return a password or user name as it is written by itself, and in a URL."""
    text = template.environment[login.variable]
    if login.variable.endswith(FILE_SUFFIX):
        text = _read_file(state, vault, find_file(template, text)).removesuffix("\n")
    return {text, quote(text), quote(text, safe=""), quote_plus(text)} - {""}


def _read_file(state: ClusterState, vault: Vault, file: FileMount | None) -> str:
    stored = state.tables[SECRET_VALUES].objects.get(file.value) if file else None
    if stored is not None and not vault.is_data_key_missing(state, stored.value.value_key):
        with suppress(SecretUndecryptable):
            return vault.load_envelope(state, stored.value).decrypt().decode(errors="replace")
    return ""


def _decrypt_template(state: ClusterState, vault: Vault, service: Service) -> TaskTemplate:
    return decrypt_spec(state, vault, service.id, service.spec).template


def _list_leaves(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield each scalar of a JSON value as text, with the keys that lead to it."""
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_leaves(item, (*path, str(key)))
    else:
        yield path, str(value)
