"""Convert the cluster state of version 1 to the present format. No I/O.

The `state_*` modules convert the objects as plain data. This one then validates each with its present model, and stores
it as a commit does. Keys that belong to no kind of object stay as they are.
"""

from collections.abc import Mapping

import msgpack

from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.store.store import Store
from swarmlet.migrations.v1.config import convert_settings
from swarmlet.migrations.v1.state_clones import link_clones, record_restrictions
from swarmlet.migrations.v1.state_git import convert_git
from swarmlet.migrations.v1.state_history import convert_history
from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import (
    GIT_RUNS,
    STACK_REVISIONS,
    PlainObjects,
    StateNotConvertible,
    blame,
    drop_fields,
)
from swarmlet.migrations.v1.state_obstacles import find_removed_features, find_unsettled
from swarmlet.migrations.v1.state_receivers import convert_receivers
from swarmlet.migrations.v1.state_sources import DeclaredServices
from swarmlet.migrations.v1.state_specs import convert_specs
from swarmlet.migrations.v1.state_volumes import convert_volumes
from swarmlet.model.frozen import encode
from swarmlet.model.identity import IDENTITIES
from swarmlet.model.kinds import KINDS, kind_of
from swarmlet.model.oidc import OIDC
from swarmlet.model.policy import POLICIES
from swarmlet.model.references import deduplicate_templates
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.revisions import HISTORY, ROLLOUTS
from swarmlet.model.service.autoscale import AUTOSCALING
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState
from swarmlet.model.stored_texts import ObjectTexts
from swarmlet.model.transaction import Put, Transaction

__all__ = ["StateNotConvertible", "convert_state", "is_version_1", "list_obstacles", "list_removed_features"]

OLD_DEFAULT_SCOPES = ("openid", "email", "offline_access")


def is_version_1(store: Store) -> bool:
    """Return whether a store is of version 1, which alone has given every node a key for its links."""
    return any("link" in msgpack.unpackb(stored.value)["keys"] for stored in store.scan(IDENTITIES))


def list_removed_features(store: Store) -> list[str]:
    """Return the reasons for which `convert_state` refuses a store. Only these apply to a backup."""
    return list(find_removed_features(PlainObjects(store)))


def list_obstacles(store: Store) -> list[str]:
    """Return what a running cluster must change or finish before its upgrade, with the commands of version 1."""
    objects = PlainObjects(store)
    return [*find_removed_features(objects), *find_unsettled(objects)]


def convert_state(store: Store, vault: Vault | None, state_keys: Mapping[str, bytes]) -> dict[str, bytes | None]:
    """Return the writes that convert a store, by key. None deletes the key.

    The writes can be applied in any order, but a store that has only some of them cannot be converted again.

    Args:
        vault: Decrypts the data keys. Without it, the values that they encrypt stay unreadable.
        state_keys: The decrypted state keys by hexadecimal id, the preferred one first. Without any, the texts that
            a commit encrypts stay in plaintext until their next write.

    Raises:
        StateNotConvertible: If the state uses a removed feature, or an object does not fit its present model.
    """
    objects = PlainObjects(store)
    if removed_features := list(find_removed_features(objects)):
        raise StateNotConvertible("\n".join(["The cluster's state was not converted.", *removed_features]))

    keys = ConversionKeys(store, vault, state_keys)
    convert_git(objects)
    link_clones(objects, keys)
    convert_specs(objects, keys, DeclaredServices(objects, keys))
    convert_history(objects, keys)
    convert_volumes(objects, keys)
    convert_receivers(objects, keys)
    _convert_other_kinds(objects)

    values = _encode_objects(objects)
    values[FEATURE_LEVEL] = encode(FeatureLevel(level=SUPPORTED_LEVEL))
    state = ClusterState.from_entries(((key, value, 1) for key, value in values.items()), store.revision)
    for clone in record_restrictions(objects, state, keys):
        values[clone.key] = encode(clone)
    return _select_changes(store, _prepare_for_storage(values, keys))


def _convert_other_kinds(objects: PlainObjects) -> None:
    settings = convert_settings({name: setting["value"] for name, setting in objects[SETTINGS].items()})
    objects.tables[SETTINGS] = {name: {"name": name, "value": value} for name, value in settings.items()}
    for identity in objects[IDENTITIES].values():
        drop_fields(identity["keys"], "link")
    for policy in objects[POLICIES].values():
        drop_fields(policy, "rules")  # any rule that refuses something is an obstacle
    for entry in objects[HISTORY].values():
        drop_fields(entry.get("baseline", {}).get("policy"), "rules")  # or a diagnosis would blame their removal
    for rollout in objects[ROLLOUTS].values():
        drop_fields(rollout, "one_at_a_time")
    for provider in objects[OIDC].values():
        provider["client"].setdefault("scopes", OLD_DEFAULT_SCOPES)
    for autoscaler in objects[AUTOSCALING].values():
        # Recommendations now only delay scaling down, for which the highest one counts.
        autoscaler["levels"] = [{"since": level["since"], "replicas": level["high"]} for level in autoscaler["levels"]]


def _encode_objects(objects: PlainObjects) -> dict[str, bytes]:
    values = {}
    for prefix, table in objects.tables.items():
        for name, plain in table.items():
            with blame(prefix + name):
                values[prefix + name] = encode(KINDS[prefix].model.model_validate(plain))
    return values


def _prepare_for_storage(values: Mapping[str, bytes], keys: ConversionKeys) -> dict[str, bytes]:
    """Return objects with references in place of their templates and specs, and with their texts encrypted."""
    transaction = Transaction((), tuple(Put(key, value) for key, value in values.items()))
    stored_values = {}
    for key, value in deduplicate_templates(transaction, ClusterState()).final_values().items():
        kind = kind_of(key)
        assert kind is not None and value is not None
        texts = ObjectTexts(kind.model, key, value)
        stored_values[key] = texts.encrypt(keys.keyring) if keys.keyring.ids else value
    return stored_values


def _select_changes(store: Store, values: Mapping[str, bytes]) -> dict[str, bytes | None]:
    old_values: dict[str, bytes] = {}
    for prefix in (*KINDS, STACK_REVISIONS, GIT_RUNS):
        old_values.update((stored.key, stored.value) for stored in store.scan(prefix))
    writes: dict[str, bytes | None] = {key: value for key, value in values.items() if value != old_values.get(key)}
    return writes | dict.fromkeys(sorted(old_values.keys() - values.keys()))
