"""A human-readable, field-by-field diff of a stack's services before and after a deploy.

- The diff compares the stored objects before and after the transaction.
- Contents of secrets and configs are never shown, not even as a digest, which could be brute-forced.
- Free text, such as a variable's value or an argument, appears as `(hidden)` unless a Compose file spells it out
  (`model.written_values`). So do secret-looking variables, credentials in URLs and ingress password hashes.
- Fields carry their Compose names where they have one.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import Any

from msgspec import Struct

from swarmlet.model.encrypted_fields import (
    ENCRYPTED_PLACEHOLDER,
    SensitiveField,
    convert_sensitive_texts,
    get_field_ciphertexts,
    is_encrypted_text,
)
from swarmlet.model.ids import HIDDEN_PATH, ServiceId
from swarmlet.model.mount_options import convert_option_values
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_size
from swarmlet.model.redaction import HIDDEN, SOUNDS_SECRET, redact
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, TaskTemplate
from swarmlet.model.transaction import Versioned
from swarmlet.model.written_values import NOTHING_WRITTEN, WrittenValues

NO_IMAGE = "-"
"""The image of the all-defaults spec that `declared_fields` compares with, since a spec must have an image."""
TEXT_CHARS_MAX = 200
"""Length limit of a value in a diff. `declared_fields` returns full values."""
_INGRESS_USER_PATH = re.compile(r"ingress\..*\.users\..*")
"""Matches the field path of an ingress user's password hash."""
_USER_DEFINED_KEY_PREFIXES = ("template.environment.", "template.labels.")
"""The field paths under which users choose the keys: environment variables and labels."""
_FREE_TEXT_MARK = "\ufdd0"
"""Precedes each free text in the values that are compared. Unicode reserves this character for such internal use."""
_COMPOSE_NAMES = (
    ("template.health_check", "healthcheck"),
    ("template.image_health_check", "healthcheck"),
    ("template.readiness", "x-swarmlet.readiness"),
    ("template.limits", "deploy.resources.limits"),
    ("template.reservations", "deploy.resources.reservations"),
    ("template.mounts", "volumes"),
    ("template.files", "files"),
    ("template.proxy_protocol", "x-swarmlet.proxy_protocol"),
    ("template.lease_s", "x-swarmlet.lease_s"),
    ("replace_after_s", "x-swarmlet.replace_after_s"),
    ("template.drain_s", "x-swarmlet.connections.drain_s"),
    ("template.restart.on_crash_loop", "x-swarmlet.on_crash_loop"),
    ("template.options", ""),
    ("template", ""),
    ("balancing", "x-swarmlet.balance"),
    ("connections", "x-swarmlet.connections"),
    ("volume_mode", "x-swarmlet.volume_mode"),
    ("rollout.update", "deploy.update_config"),
    ("rollout.rollback", "deploy.rollback_config"),
    ("mode", "deploy.mode"),
    ("placement", "deploy.placement"),
    ("replicas", "deploy.replicas"),
    ("replicates_anonymous_volumes", "x-swarmlet.survive"),
    ("auto_update", "x-swarmlet.auto_update"),
    ("autoscale", "x-swarmlet.autoscale"),
    ("ingress", "x-swarmlet.ingress"),
    ("job", "x-swarmlet.job"),
    ("max_unavailable", "x-swarmlet.max_unavailable"),
    ("pin_to_data", "x-swarmlet.pin_to_data"),
    ("pull_refresh_s", "pull_refresh_after"),
    ("priority", "x-swarmlet.priority"),
    ("rollout", "x-swarmlet.rollout"),
)
"""Internal field paths and their Compose names. The first matching prefix is replaced."""
_IDENTITY_KEYS = ("published", "target", "name", "key")
"""Keys that identify list items, used if every item has a distinct value."""


class ChangeAction(StrEnum):
    """The effect of a deploy on one service."""

    ADD = "add"
    CHANGE = "change"
    REMOVE = "remove"
    UNCHANGED = "unchanged"


class FieldChange(Struct, frozen=True):
    """The old and new value of one field, as display text."""

    key: str
    before: str | None
    """None if it was unset."""
    after: str | None
    """None if it is now unset."""


class ServiceChange(Struct, frozen=True):
    """The difference that a deploy makes to one service."""

    service: ServiceId
    action: ChangeAction
    before: Service | None
    after: Service | None
    fields: tuple[FieldChange, ...]

    @property
    def replaces_tasks(self) -> bool:
        """Whether the revision changes, so that running tasks are replaced."""
        return bool(self.before and self.after and self.before.revision != self.after.revision)


def diff_services(
    before: Mapping[ServiceId, Versioned[Service]],
    after: Mapping[ServiceId, Versioned[Service]],
    written: WrittenValues,
) -> list[ServiceChange]:
    """Diff the services of one stack, ordered by name."""
    return [_diff_service(id_, before.get(id_), after.get(id_), written) for id_ in sorted({*before, *after})]


def declared_fields(spec: ServiceSpec, written: WrittenValues) -> dict[str, str]:
    """Return the service's non-default fields by their Compose names, with secrets redacted."""
    defaults = ServiceSpec(name=spec.name, template=TaskTemplate(image=NO_IMAGE))
    stand_ins = _name_hidden_paths(spec.ingress, written)
    changes = _diff_values("", _to_dict(defaults, stand_ins), _to_dict(spec, stand_ins), written)
    return {change.key: change.after for change in changes if change.after is not None}


def diff_service_specs(
    old: ServiceSpec, new: ServiceSpec, written: WrittenValues = NOTHING_WRITTEN
) -> tuple[FieldChange, ...]:
    """Diff two service specs field by field, with secrets redacted and long values truncated."""
    changes = []
    # The template has the resolved image. Also report if only its spelling in the Compose file has changed.
    if old.template.image == new.template.image and old.written_image != new.written_image:
        changes.append(FieldChange("image", old.image_as_written, new.image_as_written))

    stand_ins = _name_hidden_paths((*old.ingress, *new.ingress), written)
    changes += _diff_values("", _to_dict(old, stand_ins), _to_dict(new, stand_ins), written)

    # An encrypted field's values cannot be shown, so report only that its ciphertext has changed.
    old_ciphertexts = get_field_ciphertexts(old.template)
    for field, ciphertext in get_field_ciphertexts(new.template).items():
        if field in old_ciphertexts and old_ciphertexts[field] != ciphertext:
            changes.append(FieldChange(field.value, ENCRYPTED_PLACEHOLDER, ENCRYPTED_PLACEHOLDER))
    return tuple(_truncate_change(change) for change in changes)


def _truncate_change(change: FieldChange) -> FieldChange:
    """Return the change with both values cut to the length limit, and still distinguishable."""
    before = _truncate_text(change.before)
    after = _truncate_text(change.after)
    # Two values that differ look the same if they are hidden, or differ only in the part that was cut off.
    if before == after:
        after = f"{after}, another"  # tells the reader that the value has changed nonetheless
    return FieldChange(change.key, before, after)


def _truncate_text(text: str | None) -> str | None:
    if text is None or len(text) <= TEXT_CHARS_MAX:
        return text
    return text[: TEXT_CHARS_MAX - 1] + "…"


def _diff_service(
    id_: ServiceId, before: Versioned[Service] | None, after: Versioned[Service] | None, written: WrittenValues
) -> ServiceChange:
    old = before.value if before else None
    new = after.value if after else None
    if old is None:
        return ServiceChange(id_, ChangeAction.ADD, old, new, ())
    if new is None:
        return ServiceChange(id_, ChangeAction.REMOVE, old, new, ())

    fields = diff_service_specs(old.spec, new.spec, written)
    if old.is_stopped != new.is_stopped:
        old_state = "stopped" if old.is_stopped else "started"
        new_state = "stopped" if new.is_stopped else "started"
        fields += (FieldChange("state", old_state, new_state),)
    action = ChangeAction.UNCHANGED if old == new else ChangeAction.CHANGE
    return ServiceChange(id_, action, old, new, fields)


def _name_hidden_paths(routes: Iterable[HttpRoute], written: WrittenValues) -> dict[str, str]:
    """Return a distinct stand-in for each path that may come from a variable, since paths are in the fields' names."""
    stand_ins: dict[str, str] = {}
    for route in routes:
        # Data from before feature level 3 marks no route, so the files decide wherever they are known.
        is_hidden = (route.is_path_private or written.is_known) and not written.has_path(route.path)
        if is_hidden and route.path not in stand_ins:
            stand_ins[route.path] = f"/(hidden {len(stand_ins) + 1})" if stand_ins else HIDDEN_PATH
    return stand_ins


def _to_dict(spec: ServiceSpec, stand_ins: Mapping[str, str]) -> dict[str, Any]:
    """Return a spec as JSON values to compare, without ciphertexts, internal fields and the paths in `stand_ins`."""
    spec = convert_sensitive_texts(spec, _mark_free_text)
    spec = spec.with_mounts(map(_mark_mount_options, spec.template.mounts))
    ciphertext_fields = {field.ciphertext_field for field in SensitiveField}
    values = spec.model_dump(
        mode="json",
        exclude={
            "template": {"salt", *ciphertext_fields},
            "placement": {"architectures"},
            "ingress": True,
            "written_image": True,
        },
    )
    # Mark the free texts of the template's other fields. They are encrypted as a whole, or not at all.
    template_values = values["template"]
    for name in (*SensitiveField, "user", "working_dir"):
        template_values[name] = _convert_texts(template_values[name], _mark_free_text)
    options = template_values["options"]
    for name in ("hostname", "domainname", "extra_hosts", "dns", "dns_search", "dns_options", "group_add"):
        options[name] = _convert_texts(options[name], _mark_free_text)

    # Ingress routes are added separately, so that they are compared by host and path instead of by position.
    values["ingress"] = dict(_describe_route(route, stand_ins) for route in spec.ingress)
    return values


def _mark_free_text(text: str) -> str:
    """Return a text with the mark that makes `_display_value` check its origin. A ciphertext becomes a placeholder."""
    if text == ENCRYPTED_PLACEHOLDER or is_encrypted_text(text):
        return ENCRYPTED_PLACEHOLDER
    return _FREE_TEXT_MARK + text.removeprefix(_FREE_TEXT_MARK) if text else text


def _hide_ciphertext(text: str) -> str:
    return ENCRYPTED_PLACEHOLDER if is_encrypted_text(text) else text


def _mark_mount_options(mount: Mount) -> Mount:
    """Mark a mount's options as whole texts, since the values within one cannot be told apart later."""
    options = convert_option_values(mount.driver_options, _hide_ciphertext)
    return mount.model_copy(update={"driver_options": _convert_texts(options, _mark_free_text)})


def _convert_texts(value: Any, convert: Callable[[str], str]) -> Any:
    """Return a JSON value with `convert` applied to each string in it, except for the keys of mappings."""
    if isinstance(value, list):
        return [_convert_texts(item, convert) for item in value]
    if isinstance(value, dict):
        return {key: _convert_texts(item, convert) for key, item in value.items()}
    return convert(value) if isinstance(value, str) else value


def _hide_unwritten(path: str, value: Any, written: WrittenValues) -> Any:
    """Return a value in which each free text is hidden unless a Compose file spells it out."""
    prefix = next((prefix for prefix in _USER_DEFINED_KEY_PREFIXES if path.startswith(prefix)), "")

    def reveal(marked_text: str) -> str:
        if not marked_text.startswith(_FREE_TEXT_MARK):
            return marked_text
        text = marked_text.removeprefix(_FREE_TEXT_MARK)
        is_written = written.has_setting(path.removeprefix(prefix), text) if prefix else written.has_text(text)
        return text if is_written else HIDDEN

    return _convert_texts(value, reveal)


def _describe_route(route: HttpRoute, stand_ins: Mapping[str, str]) -> tuple[str, dict[str, Any]]:
    """Return a route's host and path, and its settings."""
    location = (route.host or "*") + stand_ins.get(route.path, route.path)
    settings: dict[str, Any] = {"port": route.port}
    if route.policy is not None:
        if route.policy.is_exact:
            location += " (exact)"
        settings["plain"] = route.policy.plain  # the handling of plain HTTP is included even at its default
        settings |= route.policy.model_dump(mode="json", exclude_defaults=True)
    return location, settings


def _diff_values(path: str, before: Any, after: Any, written: WrittenValues) -> Iterator[FieldChange]:
    """Yield the differences between two JSON values at a dotted path, descending into lists and mappings."""
    if before == after:
        return

    # A file from the same source path can differ in its contents, and so can a volume's initial files (`seed_value`).
    # Contents may be secret and are never shown, so report only that they have changed.
    is_same_project_file = _is_file(path) and _have_same_source(before, after)
    is_initial_volume_content = path.endswith(".seed_value")
    if is_same_project_file or is_initial_volume_content:
        key = _compose_name(path.removesuffix(".seed_value"))
        yield FieldChange(key, "the files sent earlier", "the changed files")
        return

    # Lists whose items have an identity, such as a port's number, are compared item by item, like mappings.
    if isinstance(before, list) and isinstance(after, list):
        identity_key = _find_identity_key(before, after)
        if identity_key:
            before = {str(item[identity_key]): item for item in before}
            after = {str(item[identity_key]): item for item in after}

    # Compare mappings key by key. A config or secret file is reported as a whole, so that its contents stay hidden.
    if isinstance(before, dict) and isinstance(after, dict) and not _is_file(path):
        for key in before | after:
            yield from _diff_values(f"{path}.{key}".lstrip("."), before.get(key), after.get(key), written)
        return
    yield FieldChange(_compose_name(path), _display_value(path, before, written), _display_value(path, after, written))


def _have_same_source(old_file: Any, new_file: Any) -> bool:
    """Return whether both files exist and were read from the same path in the project directory."""
    if not old_file or not new_file:
        return False
    return bool(old_file["path"] and old_file["path"] == new_file["path"])


def _find_identity_key(before: list[Any], after: list[Any]) -> str:
    """Return the first key that identifies the items of both lists; empty if there is none."""
    if not before and not after:
        return ""
    for key in _IDENTITY_KEYS:
        if _identifies_items(key, before) and _identifies_items(key, after):
            return key
    return ""


def _identifies_items(key: str, items: list[Any]) -> bool:
    """Return whether every item is a mapping with its own distinct value for `key`."""
    values = [item.get(key) if isinstance(item, dict) else None for item in items]
    # A free text must not become a part of a field's name, which is always shown.
    has_free_text = any(isinstance(value, str) and value.startswith(_FREE_TEXT_MARK) for value in values)
    return None not in values and not has_free_text and len(set(values)) == len(values)


def _is_file(path: str) -> bool:
    """Return whether a field path refers to a config or secret file of the service."""
    return path.startswith("template.files.")


def _compose_name(path: str) -> str:
    """Translate an internal field path to the name that the field has in a Compose file."""
    for prefix, name in _COMPOSE_NAMES:
        if path == prefix or path.startswith(f"{prefix}."):
            return f"{name}{path.removeprefix(prefix)}".lstrip(".")
    return path


def _display_value(path: str, value: Any, written: WrittenValues) -> str | None:
    """Return a value as text without secrets, or None if it is unset."""
    # An empty value counts as unset, except for a network's list of aliases, a variable and a label.
    if value == [] and path.startswith("networks."):
        return "[]"  # attached to the network without aliases
    if value == "" and path.startswith(_USER_DEFINED_KEY_PREFIXES):
        return '""'
    if value is None or value == [] or value == {} or value == "":
        return None

    # Hide file contents, password hashes, and variables and labels whose names suggest a secret.
    if _is_file(path):
        return _describe_file(value)
    if _INGRESS_USER_PATH.fullmatch(path):
        return HIDDEN
    if path.startswith("ingress.") and isinstance(value, dict) and "users" in value:
        value = {**value, "users": dict.fromkeys(value["users"], HIDDEN)}
    for prefix in _USER_DEFINED_KEY_PREFIXES:
        if path.startswith(prefix) and SOUNDS_SECRET.search(path.removeprefix(prefix)):
            return HIDDEN
    value = _hide_unwritten(path, value, written)
    if _is_whole_mount(path, value):
        return redact(_describe_mount(value))
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return redact(text)


def _is_whole_mount(path: str, value: Any) -> bool:
    # A target may contain dots, so the path alone does not tell a mount from one of its fields.
    return isinstance(value, dict) and path == f"template.mounts.{value.get('target')}"


def _describe_mount(mount: Mapping[str, Any]) -> str:
    """Describe a mount that is added or removed, with the settings that are not at their defaults."""
    source = mount["source"]
    labels = {
        MountKind.BIND: f"host path {source}",
        MountKind.VOLUME: f"volume {source}" if source else "anonymous volume",
        MountKind.TMPFS: "tmpfs",
    }
    parts = [labels[MountKind(mount["kind"])]]
    flags = {
        "read_only": "read-only",
        "is_external": "external",
        "no_copy": "nocopy",
        "seed": "with the project's files",
    }
    parts += [text for name, text in flags.items() if mount[name]]
    if mount["size_bytes"]:
        parts.append(f"size {format_size(mount['size_bytes'])}")
    if mount["mode"]:
        parts.append(f"mode {mount['mode']:04o}")
    if mount["propagation"]:
        parts.append(mount["propagation"])
    parts += mount["options"]
    for name, setting in mount["driver_options"].items():
        parts.append(f"{name}: {HIDDEN if SOUNDS_SECRET.search(name) else setting}")
    return ", ".join(parts)


def _describe_file(value: Mapping[str, Any]) -> str:
    """Describe a config or secret file without its contents."""
    if value["path"]:
        return f"{value['path']}, contents {HIDDEN}"
    permissions = f"owner {value['uid']}:{value['gid']}, mode {value['mode']:04o}"
    label = f"{'secret' if value['secret'] else 'config'} {value['source']}".strip()
    return f"{label}, {permissions}, contents {HIDDEN}"
