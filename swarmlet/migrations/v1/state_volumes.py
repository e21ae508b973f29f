"""Convert version 1's volumes, their operations and the records of their backups.

Backups, test restores and deploy snapshots that are in progress are ended, and begin again. Other operations continue.
"""

import hashlib
from collections import defaultdict
from functools import partial

from swarmlet.migrations.v1.markers import convert_snapshot_name
from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import Plain, PlainObjects, blame, drop_fields, select_fields
from swarmlet.migrations.v1.state_specs import encrypt_driver_options
from swarmlet.model.backups import (
    BACKUP_REPOSITORIES,
    RESTORE_TESTS,
    VOLUME_BACKUPS,
    RepositoryAccess,
    RestoreTestStep,
    Retention,
)
from swarmlet.model.encrypted_fields import convert_sensitive_texts
from swarmlet.model.frozen import decode
from swarmlet.model.ids import NO_NODE
from swarmlet.model.objects import SERVICES
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.volumes import VOLUME_OPERATIONS, VOLUMES, OperationStep, VolumeOptions

SAME_ROUND_S = 3600.0
"""Backups of a stack's different volumes that are at most this far apart come from one round of its schedule."""


def convert_volumes(objects: PlainObjects, keys: ConversionKeys) -> None:
    """Convert volumes, operations, repositories and backups."""
    for name, volume in objects[VOLUMES].items():
        with blame(VOLUMES + name):
            _convert_volume(volume, keys)
    for operation in objects[VOLUME_OPERATIONS].values():
        _convert_operation(objects, operation)
    for test in objects[RESTORE_TESTS].values():
        test["step"] = RestoreTestStep.ENDED  # without a result, so the backup is tested again

    for name, repository in objects[BACKUP_REPOSITORIES].items():
        with blame(BACKUP_REPOSITORIES + name):
            if access := keys.decrypt_secret(repository["access"]):
                repository["password_id"] = _derive_password_id(decode(RepositoryAccess, access).password, name)

    records_by_stack = defaultdict[str, list[Plain]](list)
    for name, record in objects[VOLUME_BACKUPS].items():
        with blame(VOLUME_BACKUPS + name):
            _convert_record(objects, record)
            records_by_stack[record["stack"]].append(record)
    for stack, records in records_by_stack.items():
        sets = _group_sets(records)
        _spare_manual_sets(objects, sets)
        _join_sets(sets)
        _keep_longest_retention(objects, stack)


def is_unfinished(operation: Plain) -> bool:
    """Return whether a volume operation has neither succeeded nor failed."""
    return operation.get("step") not in (OperationStep.DONE, OperationStep.FAILED)


def _convert_volume(volume: Plain, keys: ConversionKeys) -> None:
    drop_fields(volume, "is_awaiting_restore")
    drop_fields(volume.get("delivery"), "held_back")
    encrypt_driver_options(volume, keys)
    options = VolumeOptions.model_validate(volume.get("options", {}))
    encrypted = convert_sensitive_texts(options, partial(keys.encrypt_text, volume["stack"]))
    volume["options"] = encrypted.model_dump(mode="json", exclude_defaults=True)


def _convert_operation(objects: PlainObjects, operation: Plain) -> None:
    source = operation.get("restore_from", {})
    if source.get("kind") == "snapshot":
        source["names"] = {volume: convert_snapshot_name(name) for volume, name in source.get("names", {}).items()}
    operation["snapshot"] = convert_snapshot_name(operation.get("snapshot", ""))

    is_repeated = find_snapshot_kind(operation["snapshot"]) in (SnapshotKind.DEPLOY, SnapshotKind.BACKUP)
    if is_repeated and is_unfinished(operation):
        operation.update(step=OperationStep.FAILED, is_cancelled=True, error="an upgrade has interrupted it")
        for volume in objects[VOLUMES].values():
            if volume.get("operation") == operation["id"]:
                del volume["operation"]


def _derive_password_id(password: str, repository: str) -> str:
    """Return a repository's `password_id`, as `features.backups` derives it."""
    salt = f"password-id/{repository}".encode()
    return hashlib.scrypt(password.encode(), salt=salt, n=32_768, r=8, p=4, maxmem=64 << 20, dklen=32).hex()[:12]


def _convert_record(objects: PlainObjects, record: Plain) -> None:
    for backup in (*record.get("backups", ()), *record.get("discarded", ())):
        backup["copies"] = {backup.pop("node", NO_NODE): backup["id"]}
    record["keep"] = _get_retention(objects[VOLUMES].get(record["name"], {}).get("options", {})).model_dump()
    if run := record.pop("run", None):
        if run.get("is_requested"):
            record.setdefault("request", select_fields(run, "repository", "is_tested"))
        else:
            drop_fields(record, "scheduled_at")  # so that it is due


def _group_sets(records: list[Plain]) -> list[dict[str, Plain]]:
    """Return a stack's sets, newest first. Each has its backups by the name of their record."""
    sets = defaultdict[str, dict[str, Plain]](dict)
    for record in records:
        for backup in record.get("backups", ()):
            sets[backup["set_id"]][record["name"]] = backup
    return sorted(sets.values(), key=lambda backups: -_get_first(backups)["created_at"])


def _spare_manual_sets(objects: PlainObjects, sets: list[dict[str, Plain]]) -> None:
    """Keep the backups of volumes without a `backup` key from expiring, as in version 1.

    Only standalone backups do not expire now. A volume's newest one stays that of its stack, for a restore.
    """
    seen_names = set[str]()
    for backups in sets:
        volumes = [objects[VOLUMES].get(name) for name in backups]
        is_manual = all(volume is not None and "backup" not in volume["options"] for volume in volumes)
        if is_manual and seen_names.issuperset(backups):
            for backup in backups.values():
                backup["is_standalone"] = True
        seen_names.update(backups)


def _join_sets(sets: list[dict[str, Plain]]) -> None:
    """Give the backups of one round of a stack's schedule one set.

    Version 1 has a set for each placement group. Retention now keeps a number of sets for the whole stack, so those of
    one day would displace each other, and a restore of the stack would get only some of its volumes.
    """
    rounds: list[dict[str, Plain]] = []
    for backups in sets:
        first = _get_first(backups)
        is_complete = len(backups) == first.get("set_size", 1)
        if not is_complete or first.get("is_standalone"):
            continue
        candidates = (members for members in rounds if _is_same_round(members, backups))
        if members := next(candidates, None):
            members.update(backups)
        else:
            rounds.append(backups)

    for members in rounds:
        set_id = _get_first(members)["set_id"]
        for backup in members.values():
            backup.update(set_id=set_id, set_size=len(members))


def _get_first(backups: dict[str, Plain]) -> Plain:
    return next(iter(backups.values()))


def _is_same_round(newer: dict[str, Plain], older: dict[str, Plain]) -> bool:
    is_same_place = _get_first(newer)["repository"] == _get_first(older)["repository"]
    gap_s = _get_first(newer)["created_at"] - _get_first(older)["created_at"]
    return is_same_place and gap_s <= SAME_ROUND_S and newer.keys().isdisjoint(older)


def _keep_longest_retention(objects: PlainObjects, stack: str) -> None:
    """Give all declared retentions of a stack the longest of them, since one now applies to all its volumes."""
    options = [volume["options"] for volume in objects[VOLUMES].values() if volume["stack"] == stack]
    for service in objects[SERVICES].values():
        if service["stack"] == stack:
            options += service["spec"].get("volume_options", {}).values()
    backed_up = [volume_options for volume_options in options if "backup" in volume_options]
    retentions = [dict(_get_retention(volume_options)) for volume_options in backed_up]
    longest: dict[str, int] = {}
    for retention in retentions:
        longest = {rule: max(count, longest.get(rule, 0)) for rule, count in retention.items()}
    for volume_options in backed_up:
        if "keep" in volume_options["backup"]:
            volume_options["backup"]["keep"] = longest


def _get_retention(volume_options: Plain) -> Retention:
    return Retention.model_validate(volume_options.get("backup", {}).get("keep", {}))
