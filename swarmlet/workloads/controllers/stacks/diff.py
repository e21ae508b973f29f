"""A human-readable, field-by-field diff of a stack's services before and after a deploy.

- The diff compares the stored objects before and after the transaction.
- Contents of secrets and configs are never shown, not even as a digest, which could be brute-forced. Secret-looking
  variables, credentials in URLs and ingress password hashes appear as `(hidden)`.
- Fields carry their Compose names where they have one.
"""

import json
import re
from collections.abc import Iterator, Mapping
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
from swarmlet.model.ids import ServiceId
from swarmlet.model.mount_options import convert_option_values
from swarmlet.model.objects import Service
from swarmlet.model.redaction import HIDDEN, SOUNDS_SECRET, redact
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import Mount, ServiceSpec, TaskTemplate
from swarmlet.model.transaction import Versioned

NO_IMAGE = "-"
"""A placeholder, because `image` is required."""
TEXT_CHARS_MAX = 200
"""Length limit of a value in a diff. `declared_fields` returns full values."""
_USERS = re.compile(r"ingress\..*\.users\..*")
_MAPPINGS = ("template.environment.", "template.labels.")
_NAMES = (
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
    *((key, f"deploy.{key}") for key in ("mode", "placement", "replicas")),
    *(
        (key, f"x-swarmlet.{key}")
        for key in ("autoscale", "ingress", "job", "max_unavailable", "pin_to_data", "priority", "rollout")
    ),
)
"""Internal field paths and their Compose names. The first matching prefix is replaced."""
_IDENTITIES = ("published", "target", "name", "key")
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
    before: Mapping[ServiceId, Versioned[Service]], after: Mapping[ServiceId, Versioned[Service]]
) -> list[ServiceChange]:
    """Diff the services of one stack, ordered by name."""
    return [_change(id_, before.get(id_), after.get(id_)) for id_ in sorted({*before, *after})]


def declared_fields(spec: ServiceSpec) -> dict[str, str]:
    """Return the service's non-default fields by their Compose names, with secrets redacted."""
    defaults = ServiceSpec(name=spec.name, template=TaskTemplate(image=NO_IMAGE))
    return {
        value.key: value.after
        for value in _diff_values("", _to_dict(defaults), _to_dict(spec))
        if value.after is not None
    }


def diff_service_specs(old: ServiceSpec, new: ServiceSpec) -> tuple[FieldChange, ...]:
    """Diff two service specs field by field, with secrets redacted and long values truncated."""
    before, after = get_field_ciphertexts(old.template), get_field_ciphertexts(new.template)
    unread = (
        FieldChange(name.value, ENCRYPTED_PLACEHOLDER, ENCRYPTED_PLACEHOLDER)
        for name, text in after.items()
        if before.get(name, text) != text
    )
    is_respelled = old.template.image == new.template.image and old.written_image != new.written_image
    respelled = [FieldChange("image", old.image_as_written, new.image_as_written)] if is_respelled else []
    return tuple(map(_truncate, (*respelled, *_diff_values("", _to_dict(old), _to_dict(new)), *unread)))


def _truncate(change: FieldChange) -> FieldChange:
    old, new = (
        text if text is None or len(text) <= TEXT_CHARS_MAX else text[: TEXT_CHARS_MAX - 1] + "…"
        for text in (change.before, change.after)
    )
    return FieldChange(change.key, old, f"{new}, another" if old == new else new)


def _change(id_: ServiceId, before: Versioned[Service] | None, after: Versioned[Service] | None) -> ServiceChange:
    old, new = before.value if before else None, after.value if after else None
    if old is None or new is None:
        return ServiceChange(id_, ChangeAction.ADD if old is None else ChangeAction.REMOVE, old, new, ())
    fields = diff_service_specs(old.spec, new.spec)
    if old.is_stopped != new.is_stopped:
        fields += (FieldChange("state", *("stopped" if service.is_stopped else "started" for service in (old, new))),)
    return ServiceChange(id_, ChangeAction.UNCHANGED if old == new else ChangeAction.CHANGE, old, new, fields)


def _to_dict(spec: ServiceSpec) -> dict[str, Any]:
    internal = {"salt", *(field.ciphertext_field for field in SensitiveField)}
    spec = convert_sensitive_texts(spec, _hide_ciphertext)
    spec = spec.with_mounts(map(_hide_mount_ciphertexts, spec.template.mounts))
    plain = spec.model_dump(
        mode="json",
        exclude={"template": internal, "placement": {"architectures"}, "ingress": True, "written_image": True},
    )
    return {**plain, "ingress": dict(map(_route, spec.ingress))}


def _hide_ciphertext(text: str) -> str:
    return ENCRYPTED_PLACEHOLDER if is_encrypted_text(text) else text


def _hide_mount_ciphertexts(mount: Mount) -> Mount:
    return mount.model_copy(update={"driver_options": convert_option_values(mount.driver_options, _hide_ciphertext)})


def _route(route: HttpRoute) -> tuple[str, dict[str, Any]]:
    """Return a route's host and path, and its settings."""
    location, settings = (route.host or "*") + route.path, {"port": route.port}
    if route.policy is None:
        return location, settings
    conditions = route.policy.model_dump(mode="json", exclude_defaults=True)
    return f"{location} (exact)" if route.policy.is_exact else location, {
        **settings,
        "plain": route.policy.plain,
        **conditions,
    }


def _diff_values(path: str, before: Any, after: Any) -> Iterator[FieldChange]:
    if before == after:
        return
    is_relative_path = _is_file(path) and before and after and before["path"] and before["path"] == after["path"]
    if is_relative_path or path.endswith(".seed_value"):
        yield FieldChange(_name(path.removesuffix(".seed_value")), "the files sent earlier", "the changed files")
        return
    if isinstance(before, list) and isinstance(after, list):
        identity = _identity(before, after)
        if identity:
            before, after = ({str(item[identity]): item for item in items} for items in (before, after))
    if isinstance(before, dict) and isinstance(after, dict) and not _is_file(path):
        for key in (*before, *(key for key in after if key not in before)):
            yield from _diff_values(f"{path}.{key}".lstrip("."), before.get(key), after.get(key))
        return
    yield FieldChange(_name(path), _display_value(path, before), _display_value(path, after))


def _identity(before: list[Any], after: list[Any]) -> str:
    for key in _IDENTITIES:
        found = [[item.get(key) if isinstance(item, dict) else None for item in items] for items in (before, after)]
        if all(None not in keys and len(set(keys)) == len(keys) for keys in found) and (before or after):
            return key
    return ""


def _is_file(path: str) -> bool:
    return path.startswith("template.files.")


def _name(path: str) -> str:
    for prefix, name in _NAMES:
        if path == prefix or path.startswith(f"{prefix}."):
            return f"{name}{path.removeprefix(prefix)}".lstrip(".")
    return path


def _display_value(path: str, value: Any) -> str | None:
    if value == [] and path.startswith("networks."):
        return "[]"  # attached to the network without aliases
    if value == "" and path.startswith(_MAPPINGS):
        return '""'
    if value is None or value == [] or value == {} or value == "":
        return None
    if _is_file(path):
        return _file(value)
    if _USERS.fullmatch(path):
        return HIDDEN
    if path.startswith("ingress.") and isinstance(value, dict) and "users" in value:
        value = {**value, "users": dict.fromkeys(value["users"], HIDDEN)}
    for mapping in _MAPPINGS:
        if path.startswith(mapping) and SOUNDS_SECRET.search(path.removeprefix(mapping)):
            return HIDDEN
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return redact(text)


def _file(value: Mapping[str, Any]) -> str:
    """Describe a config or secret file without its contents."""
    if value["path"]:
        return f"{value['path']}, contents {HIDDEN}"
    permissions = f"owner {value['uid']}:{value['gid']}, mode {value['mode']:04o}"
    label = f"{'secret' if value['secret'] else 'config'} {value['source']}".strip()
    return f"{label}, {permissions}, contents {HIDDEN}"
