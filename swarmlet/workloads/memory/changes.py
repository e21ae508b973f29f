"""Identify a release by what it changes, so that it is recognized in other files and under another number.

Revisions cannot do that: they are salted, and differ after any edit of a service. So each part of a service gets a
digest of its plaintext. A deploy *repeats* a release if it gives a service one of that release's values again, unless
a more significant part has yet another value, as the image of a fix has. Nothing tells which of a release's services
has done the harm, so one repeated service is enough.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct

from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.images import is_pushed
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stack_memory import Digests, ServiceChange
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.templates import decrypt_spec
from swarmlet.workloads.memory.builds import list_source_names

DIGEST_CHARACTERS = 16
_OTHER_SPEC_FIELDS = {"name", "template", "replicas", "written_image"}
_OTHER_TEMPLATE_FIELDS = {"image", "signed_by", "entrypoint", "command", "environment", "files", "mounts"}
_DERIVED_TEMPLATE_FIELDS = {"salt", "linked_revisions"}


class ServiceParts(Struct, frozen=True):
    """The plaintext of a service, with fingerprints in place of its files."""

    image: str = ""
    source_names: tuple[str, ...] = ()
    command: dict[str, object] = {}
    files: dict[str, object] = {}
    variables: dict[str, object] = {}
    settings: dict[str, object] = {}
    replicas: int = 0

    def flatten(self) -> dict[str, object]:
        """Return all parts, by names that tell a user where to look."""
        variables = {f"environment.{name}": value for name, value in self.variables.items()}
        single_parts = {"image": self.image, "replicas": self.replicas}
        return {**single_parts, **self.command, **self.files, **variables, **self.settings}


class ReleaseChanges(NamedTuple):
    """The difference between two sets of services."""

    complete: tuple[ServiceChange, ...]
    """Every part that gets another value. Remembered releases are looked for in these."""
    telling: tuple[ServiceChange, ...]
    """The parts by which this release is remembered."""


def describe_services(
    state: ClusterState,
    vault: Vault,
    stack: StackName,
    specs: Mapping[str, ServiceSpec],
    unsent_files: Mapping[str, str] | None = None,
) -> dict[str, ServiceParts]:
    """Return the parts of some services, by name.

    Args:
        state: One that has the values of their secrets and configs.
        unsent_files: For a plan, the fingerprints of the project's paths, by the name of their bundle.
    """

    def identify_file(source: str, value_id: str) -> str:
        return read_fingerprint(state, vault, value_id) or (unsent_files or {}).get(source) or value_id

    parts = {}
    for name, stored_spec in specs.items():
        spec = decrypt_spec(state, vault, service_id(stack, name), stored_spec)
        template = spec.template
        files: dict[str, object] = {file.target: identify_file(file.source, file.value) for file in template.files}
        for mount in template.mounts:
            if mount.seed_value:
                files[mount.target] = identify_file(mount.seed, mount.seed_value)

        excluded = _OTHER_TEMPLATE_FIELDS | _DERIVED_TEMPLATE_FIELDS
        settings = spec.model_dump(mode="json", exclude=_OTHER_SPEC_FIELDS, exclude_defaults=True)
        settings |= template.model_dump(mode="json", exclude=excluded, exclude_defaults=True)
        settings["volumes"] = [
            mount.model_dump(mode="json", exclude={"seed_value"}, exclude_defaults=True) for mount in template.mounts
        ]
        parts[name] = ServiceParts(
            image=template.image,
            source_names=list_source_names(state, stack, template.image),
            command={"entrypoint": template.entrypoint, "command": template.command},
            files=files,
            variables=dict(template.environment),
            settings=settings,
            replicas=spec.replicas,
        )
    return parts


def read_fingerprint(state: ClusterState, vault: Vault, value_id: str) -> str:
    """Return the fingerprint of a stored secret, config or bundle. Empty if it is not stored, or its key is lost."""
    stored = state.tables[SECRET_VALUES].objects.get(value_id)
    if stored is None or vault.is_data_key_missing(state, stored.value.value_key):
        return ""
    with suppress(SecretUndecryptable):
        return vault.load_envelope(state, stored.value).fingerprint
    return ""


def compare_services(old: Mapping[str, ServiceParts], new: Mapping[str, ServiceParts], commit: str) -> ReleaseChanges:
    """Return what a release changes. `commit` is the one from which its images were built, or empty."""
    complete = []
    telling = []
    for name in sorted({*old, *new}):
        if name not in new:
            change = ServiceChange(service=name, settings=(_digest("removed"),))
        else:
            change = _compare_service(name, old.get(name, ServiceParts()), new[name], commit)
        if change == ServiceChange(service=name):
            continue
        complete.append(change)
        # An added service often has the image and the variables of the others, so these alone say nothing.
        telling.append(change if name in old else ServiceChange(service=name, program=change.program))

    # A port or a limit is an unlikely cause of harm beside new code, and the fix of that code would keep it.
    code_changes = [change.model_copy(update={"settings": ()}) for change in telling]
    code_changes = [change for change in code_changes if change.program or change.variables]
    return ReleaseChanges(tuple(complete), tuple(code_changes or telling))


def list_repeated_services(remembered: Sequence[ServiceChange], planned: Iterable[ServiceChange]) -> list[str]:
    """Return the names of the planned services that repeat a remembered release."""
    names = []
    for change in planned:
        if any(_repeats(earlier, change) for earlier in remembered):
            names.append(change.service)
    return names


def is_same_change(first: ServiceChange, second: ServiceChange) -> bool:
    """Return whether two releases do exactly the same to a service."""
    # One common name of an image is enough.
    for first_names, second_names in ((first.image, second.image), (first.program, second.program)):
        if first_names != second_names and set(first_names).isdisjoint(second_names):
            return False
    unnamed = {"image": (), "program": ()}
    return first.model_copy(update=unnamed) == second.model_copy(update=unnamed)


def keep_code(changes: Sequence[ServiceChange]) -> tuple[ServiceChange, ...]:
    """Return a release without its variables, unless it has nothing else."""
    code_changes = [change.model_copy(update={"variables": ()}) for change in changes if change.program]
    return tuple(code_changes or changes)


def _compare_service(name: str, old: ServiceParts, new: ServiceParts, commit: str) -> ServiceChange:
    old_tag, _, old_digest = old.image.partition("@")
    tag, _, digest = new.image.partition("@")
    contents = [digest or tag]
    # A build of the same commit need not give the same digest.
    if commit and is_pushed(tag):
        contents.append(f"commit {commit}")
    # Nor need a build of the same sources. If those run already, they are not what a new image brings.
    is_new_image = contents[0] != (old_digest or old_tag)
    contents += [name for name in new.source_names if not (is_new_image and name in old.source_names)]
    image_names = list(contents) if is_new_image else []
    # A version stays the same when it is rebuilt. A tag that the release has not chosen, such as `latest`, moves on.
    if digest and tag != old_tag and not new.source_names:
        image_names.append(tag)

    command = _digest_differences(old.command, new.command)
    files = _digest_differences(old.files, new.files)
    is_new_program = bool(image_names or command or files)
    return ServiceChange(
        service=name,
        program=tuple(_digest(content, new.command, new.files) for content in contents) if is_new_program else (),
        image=tuple(map(_digest, image_names)),
        command=command,
        files=files,
        variables=_digest_differences(old.variables, new.variables),
        settings=_digest_differences(old.settings, new.settings),
    )


def _repeats(earlier: ServiceChange, planned: ServiceChange) -> bool:
    if not set(earlier.program).isdisjoint(planned.program):
        return True
    if earlier.service != planned.service:
        return False
    for earlier_part, planned_part in zip(_rank_parts(earlier), _rank_parts(planned), strict=True):
        if earlier_part and planned_part:
            return not set(earlier_part).isdisjoint(planned_part)
    return False


def _rank_parts(change: ServiceChange) -> tuple[Digests, ...]:
    return change.image, change.command, change.files, change.variables, change.settings


def _digest_differences(old: Mapping[str, object], new: Mapping[str, object]) -> Digests:
    return tuple(_digest(key, new.get(key)) for key in sorted({*old, *new}) if old.get(key) != new.get(key))


def _digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:DIGEST_CHARACTERS]
