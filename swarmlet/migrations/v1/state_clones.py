"""Give version 1's clones their own copy of what they have read from their parents: variables and restrictions."""

from functools import partial

from msgspec import json

from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import Plain, PlainObjects
from swarmlet.model.clones import CLONES, Clone, Restrictions
from swarmlet.model.encrypted_fields import convert_sensitive_texts, decrypt_texts
from swarmlet.model.objects import STACKS
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.policies.inheritance import find_restrictions_to_inherit
from swarmlet.workloads.stack_isolation import Isolation, collect_specs
from swarmlet.workloads.stack_isolation.restrictions import record_service


def link_clones(objects: PlainObjects, keys: ConversionKeys) -> None:
    """Record each clone's parent, and copy that one's variables. A later stack of the same name is no parent."""
    for name in _sort_by_age(objects):
        clone = objects[CLONES][name]
        parent_created = objects.find_created_revision(STACKS + clone["parent"])
        if 0 < parent_created <= objects.find_created_revision(CLONES + name):
            clone["parent_created"] = parent_created
            if inherited := objects[STACK_VARIABLES].get(clone["parent"]):
                own = objects[STACK_VARIABLES].get(name, {"stack": name, "changed_at": 0.0})
                objects[STACK_VARIABLES][name] = _merge_variables(inherited, own, keys)


def record_restrictions(objects: PlainObjects, state: ClusterState, keys: ConversionKeys) -> list[Clone]:
    """Return the clones with their parents' access rules and admission policies. `state` is the converted state."""
    clones = []
    for name in _sort_by_age(objects):
        stored = state.clones[name]
        clone = stored.value
        parent_restrictions = _find_restrictions(state, clone)
        decrypted = decrypt_texts(parent_restrictions, clone.parent, keys.decrypt_text)
        restrictions = convert_sensitive_texts(decrypted, partial(keys.encrypt_text, name))
        policy = find_restrictions_to_inherit(state, clone.parent)
        clone = clone.model_copy(update={"restrictions": restrictions, "policy": policy})
        state.tables[CLONES].put(name, type(stored)(clone, stored.revision, stored.created))  # for its own clones
        clones.append(clone)
    return clones


def _sort_by_age(objects: PlainObjects) -> list[str]:
    """Return the names of the clones, each after its parent."""
    return sorted(objects[CLONES], key=lambda name: objects.find_created_revision(CLONES + name))


def _merge_variables(inherited: Plain, own: Plain, keys: ConversionKeys) -> Plain:
    """Return a clone's variables with those of its parent. A name whose value is lost stays without one."""
    values: dict[str, str] = {}
    readable = None
    for layer in (inherited, own):
        for name in layer.get("names", ()):
            values.pop(name, None)
        if plaintext := keys.decrypt_secret(layer.get("values")):
            values |= json.decode(plaintext, type=dict[str, str])
            readable = layer["values"]
    merged = {**own, "names": sorted({*inherited.get("names", ()), *own.get("names", ())})}
    if readable is not None:
        merged["values"] = keys.encrypt_secret(json.encode(values), like=readable)
    return merged


def _find_restrictions(state: ClusterState, clone: Clone) -> Restrictions:
    if clone.parent_created:
        try:
            isolation = Isolation(state, clone.parent, clone.name, clone=clone)
            return isolation.record_restrictions(collect_specs(state, clone.parent))
        except AdmissionError:
            return Restrictions(is_closed=True)
    # The rules of a removed parent are unknown. The services keep their present ones, and the routes are denied.
    specs = collect_specs(state, clone.name)
    return Restrictions(services={name: record_service(spec, spec) for name, spec in specs.items()})
