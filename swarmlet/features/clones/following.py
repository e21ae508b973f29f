"""The leader's decisions that give each clone (a copy of a stack) the current restrictions of its parent stack.

A clone's record follows its parent in both directions, but its services only become stricter: what their files allow is
not stored. One transaction writes both. It needs no admission, since no policy may keep a clone open.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import structlog
from msgspec.structs import replace

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.clones import Clone, Restrictions
from swarmlet.model.encrypted_fields import convert_sensitive_texts, decrypt_texts
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.revision_links import link_service_revisions
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.ingress import HttpRoute
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import may_hold_data, node_name
from swarmlet.workloads.encryption.clones import decrypt_restrictions
from swarmlet.workloads.encryption.templates import build_text_encryptor, decrypt_text
from swarmlet.workloads.stack_isolation import (
    Isolation,
    close_service,
    collect_specs,
    impose_restrictions,
    update_recorded_restrictions,
)

log = structlog.get_logger()


class CloneUpdate(NamedTuple):
    """What one clone needs. The transaction has no operations if the clone is up to date."""

    clone: Versioned[Clone]
    transaction: Transaction
    problem: str = ""


def plan_updates(inputs: ReconcileInput, vault: Vault, key: StateKey | None) -> list[CloneUpdate]:
    """Return the update of each clone. Its cost grows with the stacks, so run it in a thread.

    A clone of a clone gets its update after its parent's has been committed.
    """
    updates = []
    for name, stored in inputs.state.clones.items():
        is_deployed = name in inputs.state.stacks
        # No client can reach the clone of a rehearsal or a backup test, and a change would falsify its result.
        if not is_deployed or inputs.state.is_temporary_clone(name):
            continue
        try:
            updates.append(_plan_update(inputs, vault, key, stored))
        except AdmissionError as error:
            updates.append(plan_closure(inputs.state, stored, str(error)))
        except Exception as error:
            log.exception("clone_not_restricted", clone=name)
            # Every user can read problems, and the text of an unexpected error may quote a tenant's data.
            updates.append(plan_closure(inputs.state, stored, f"internal error: {type(error).__name__}"))
    return updates


def plan_closure(state: ClusterState, stored: Versioned[Clone], cause: str) -> CloneUpdate:
    """Return the update that closes a clone to all outside clients, because its own update has failed."""
    clone = stored.value
    specs = collect_specs(state, clone.name)
    closed = {name: close_service(clone.name, spec) for name, spec in specs.items()}
    record = clone.restrictions.model_copy(update={"is_closed": True})
    problem = (
        f"the clone {clone.name} admits no client, because it cannot get the restrictions of {clone.parent} "
        f"({cause}): remove it with 'swarmlet rm {clone.name}'"
    )
    return CloneUpdate(stored, _build_writes(state, stored, record, closed), problem)


def _plan_update(inputs: ReconcileInput, vault: Vault, key: StateKey | None, stored: Versioned[Clone]) -> CloneUpdate:
    """Return the update that gives one clone its parent's current restrictions."""
    state = inputs.state
    # Routes contain encrypted strings, such as password hashes. They are compared in plaintext, and are encrypted again
    # for the write.
    clone = decrypt_restrictions(state, vault, stored.value)
    find_plaintext = partial(decrypt_text, state, vault)
    decrypt = partial(decrypt_texts, stack=clone.name, find=find_plaintext)
    encrypt = partial(convert_sensitive_texts, convert=build_text_encryptor(state, vault, key, clone.name))
    specs = {name: _convert_routes(spec, decrypt) for name, spec in collect_specs(state, clone.name).items()}

    def build(record: Restrictions) -> Transaction:
        """Build the transaction that stores restrictions in the clone's record and imposes them on its services."""
        restricted = impose_restrictions(clone.name, specs, record)
        changed = {}
        for name, spec in restricted.items():
            if spec != specs[name]:
                changed[name] = _convert_routes(spec, encrypt)
        return _build_writes(state, stored, encrypt(record), changed)

    parent = state.find_parent(clone)
    if parent is None:  # the parent was removed, so the clone keeps the restrictions that it last recorded
        return CloneUpdate(stored, build(clone.restrictions))

    # Read the parent's present restrictions, and build the update that applies all of them.
    isolation = Isolation(state, parent, clone.name, clone=clone)
    encrypted_restrictions = isolation.record_restrictions(collect_specs(state, parent))
    parent_restrictions = decrypt_texts(encrypted_restrictions, parent, find_plaintext)
    full_update = update_recorded_restrictions(clone.restrictions, parent_restrictions, updates_constraints=True)
    transaction = build(full_update)

    excluded_node = _find_stranded_data(inputs, clone.name, transaction)
    if not excluded_node:
        return CloneUpdate(stored, transaction)
    problem = (
        f"the clone {clone.name} has data on {excluded_node}, which the placement constraints of {parent} now exclude: "
        f"remove it with 'swarmlet rm {clone.name}', and clone again"
    )
    # The new placement constraints would strand the clone's data, so apply only the other restrictions.
    partial_update = update_recorded_restrictions(clone.restrictions, parent_restrictions, updates_constraints=False)
    return CloneUpdate(stored, build(partial_update), problem)


def _convert_routes(
    spec: ServiceSpec, convert: Callable[[tuple[HttpRoute, ...]], tuple[HttpRoute, ...]]
) -> ServiceSpec:
    """Return a spec with only its routes encrypted or decrypted. Converting its template would replace its tasks."""
    return spec.model_copy(update={"ingress": convert(spec.ingress)})


def _build_writes(
    state: ClusterState, stored: Versioned[Clone], record: Restrictions, changed: Mapping[str, ServiceSpec]
) -> Transaction:
    """Return the writes of a clone's record and services.

    Tasks are replaced only if their template changes, which happens only when a service loses a published port.
    """
    stack = stored.value.name
    stored_specs = collect_specs(state, stack)
    specs = stored_specs | dict(changed)
    has_template_changed = any(spec.template != stored_specs[name].template for name, spec in changed.items())
    if has_template_changed:
        # Services that update together have each other's revisions in their templates, so compute those again.
        specs = link_service_revisions(StackSpec(name=stack, services=specs)).services
    steps = []
    # The transaction fails if the clone, its stack or any of its services has changed since they were read.
    guards = [stored.unchanged_precondition, state.stacks[stack].unchanged_precondition]
    for name, spec in specs.items():
        service = state.services[service_id(stack, name)]
        guards.append(service.unchanged_precondition)
        if spec != service.value.spec:
            steps.append(service.build_update(spec=spec, revision=spec.template.revision()))
    if record != stored.value.restrictions:
        steps.append(stored.build_update(restrictions=record))
    reason = f"clone {stack}: the restrictions of {stored.value.parent}"
    return merge_all(steps, reason).with_preconditions(*guards)


def _find_stranded_data(inputs: ReconcileInput, stack: StackName, transaction: Transaction) -> str:
    """Return the name of a node with a stack's data that a transaction newly excludes; empty if there is none."""
    if not transaction.operations:
        return ""
    after = replace(inputs, state=inputs.state.after(transaction))
    usage = VolumeUsage(inputs.state)
    for volume in inputs.state.volumes_of_stack(stack):
        group = usage.group_of(volumes=(volume.name,))
        if may_hold_data(inputs, group, volume.node) and not may_hold_data(after, group, volume.node):
            return node_name(inputs.state, volume.node)
    return ""
