"""Reads and changes the stored variables of stacks. No message or transaction reason contains a value."""

import re
from collections.abc import Collection, Iterator, Mapping
from operator import itemgetter

from msgspec import json

from swarmlet.cluster.pki.vault import NoDataKey, Vault
from swarmlet.model.ids import StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.stack_variables import GENERATED_BYTES, ORIGIN_VARIABLE, STACK_VARIABLES, StackVariables
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal

VARIABLES_MAX = 500
VARIABLES_BYTES_MAX = 128 << 10


def list_variable_names(state: ClusterState, stack: StackName) -> tuple[str, ...]:
    """Return the sorted names of a stack's stored variables."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    return stored.value.names if stored else ()


def list_unset_names(state: ClusterState, stack: StackName) -> tuple[str, ...]:
    """Return the variables whose stored values were deleted while a deployment may have used them."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    return stored.value.unset_names if stored else ()


def list_waived_names(state: ClusterState, stack: StackName) -> set[str]:
    """Return the variables that the next deploy may go without. A waiver returns with a rollback of that deploy."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    if stored is None:
        return set()
    current = state.current_deployment(stack)
    numbers = {current.value.number, current.value.rollback_to or None} if current else {0}
    return {name for name, number in stored.value.waivers.items() if number in numbers}


def list_ever_waived_names(state: ClusterState, stack: StackName) -> set[str]:
    """Return the variables that a user has let the stack go without at some time, and has not set since."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    return set(stored.value.waivers) if stored else set()


def decrypt_variables(state: ClusterState, vault: Vault, stack: StackName) -> dict[str, str]:
    """Return the stored variables that a deploy uses. Raises `NoDataKey`, or `AdmissionError` if a value is lost."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    if stored is None:
        return {}
    values = _decrypt_values(state, vault, stored.value)
    lost_names = [name for name in stored.value.names if name not in values]
    if lost_names:
        raise _refuse(stack, f"has lost {format_name_list(lost_names)} in a restore: use 'swarmlet env set'")
    return values


def build_names_record(state: ClusterState, stack: StackName, names: Collection[str]) -> Transaction:
    """Return the transaction that remembers which variables had a value, when no source will show that."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    if set(names).issubset(list_unset_names(state, stack)) and not (stored and stored.value.waivers):
        return Transaction((), ())
    variables = stored.value if stored else StackVariables(stack=stack, changed_at=0.0)
    unset_names = tuple(dict.fromkeys((*variables.unset_names, *sorted(names))))
    # The waivers are used up. After a removal, their numbers would also name other deployments.
    update = {"unset_names": unset_names[-VARIABLES_MAX:], "waivers": {}}
    return build_write(variables.model_copy(update=update), stored)


def build_variables_copy(state: ClusterState, vault: Vault, parent: StackName, clone: StackName) -> Transaction:
    """Return the transaction that gives a new clone its parent's variables, except those that were set for it.

    Raises `NoDataKey` or `AdmissionError`.
    """
    own_names = list_variable_names(state, clone)
    parent_values = decrypt_variables(state, vault, parent)
    copied_values = {name: value for name, value in parent_values.items() if name not in own_names}
    # Keep the time of the last change. The Git controller deploys again when that time changes, so it would deploy a
    # new pull request preview twice.
    stored = state.tables[STACK_VARIABLES].objects.get(clone)
    changed_at = stored.value.changed_at if stored else 0.0
    transaction, _ = build_variables_change(state, vault, clone, copied_values, changed_at)
    return transaction


def build_variables_restore(
    state: ClusterState, vault: Vault, stack: StackName, saved_state: ClusterState, saved_vault: Vault, now: float
) -> tuple[Transaction, list[str]]:
    """Return the transaction that adds the variables that a stack has only in a saved state, and notes on the others.

    Raises `NoDataKey` or `AdmissionError`.
    """
    saved = saved_state.tables[STACK_VARIABLES].objects.get(stack)
    if saved is None:
        return Transaction((), ()), []
    # The data is restored even if the saved cluster had lost the key to its variables.
    ciphertext = saved.value.values
    is_readable = ciphertext is not None and not saved_vault.is_data_key_missing(saved_state, ciphertext)
    saved_values = _decrypt_values(saved_state, saved_vault, saved.value) if is_readable else {}
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    present_names = list_variable_names(state, stack)
    present_values = _decrypt_values(state, vault, stored.value) if stored else {}

    restored_values = {}
    notes = []
    for name in saved.value.names:
        if name not in present_names and name in saved_values:
            restored_values[name] = saved_values[name]
        elif name not in present_names:
            notes.append(f"The backup lacks the value of {name}. Set it with 'swarmlet env set' before you deploy.")
        elif name in saved_values and saved_values[name] != present_values.get(name):
            notes.append(f"The present value of {name} is kept, although the backup has another.")
    transaction, _ = build_variables_change(
        state, vault, stack, restored_values, now, generated=restored_values.keys() - saved.value.supplied
    )
    return transaction, notes


def build_variables_change(
    state: ClusterState,
    vault: Vault,
    stack: StackName,
    changes: Mapping[str, str | None],
    now: float,
    *,
    generated: Collection[str] = (),
    waived: Collection[str] = (),
) -> tuple[Transaction, list[str]]:
    """Return the transaction that sets variables, or unsets those that are None, and the names that it changes.

    `generated` names the values that were made in the cluster, and so have no other copy. The next deploy may go
    without a value for the variables in `waived`.
    """
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    old_names = set(stored.value.names) if stored else set()
    old_values = _decrypt_values(state, vault, stored.value) if stored else {}

    new_values = {name: value for name, value in {**old_values, **changes}.items() if value is not None}
    # A restore without secrets keeps the names but loses the values. Such a name stays until it is set or unset, so
    # that deploys keep failing rather than run without the variable.
    new_names = (old_names - changes.keys()) | new_values.keys()
    plaintext = json.encode(new_values)

    removed_names = old_names - new_names
    updated_names = {name for name in new_values if new_values[name] != old_values.get(name)}
    old_waived_names = list_waived_names(state, stack)
    changed_names = sorted(removed_names | updated_names | (set(waived) - old_waived_names))
    if not changed_names:
        return Transaction((), ()), []
    if len(new_names) > VARIABLES_MAX or len(plaintext) > VARIABLES_BYTES_MAX:
        raise _refuse(stack, f"may store {VARIABLES_MAX} variables of {VARIABLES_BYTES_MAX:,} bytes in all: unset some")

    # A value that was lost in a restore is not remembered, since nobody can set it again.
    unset_names = list(list_unset_names(state, stack))
    if state.deployments.get(stack):
        unset_names += [name for name in changes if old_values.get(name) and not new_values.get(name)]
    unset_names = [name for name in unset_names if not new_values.get(name) and name not in waived]
    current = state.current_deployment(stack)
    # A waiver that is used up still counts for promotions.
    old_waivers = stored.value.waivers if stored else {}
    waivers = {name: number for name, number in old_waivers.items() if name not in updated_names}
    waived_names = sorted((old_waived_names - updated_names).union(waived))
    waivers |= dict.fromkeys(waived_names, current.value.number if current else 0)
    newest_waivers = sorted(waivers.items(), key=itemgetter(1))[-VARIABLES_MAX:]

    data_key_transaction, encrypt = vault.prepare_encryption(state)
    ciphertext = encrypt(plaintext) if new_values else None
    supplied_names = set(stored.value.supplied if stored else ()).difference(removed_names, updated_names)
    supplied_names |= updated_names.difference(generated)
    variables = StackVariables(
        stack=stack,
        names=tuple(sorted(new_names)),
        supplied=tuple(sorted(supplied_names)),
        values=ciphertext,
        changed_at=now,
        unset_names=tuple(unset_names[-VARIABLES_MAX:]),
        waivers=dict(newest_waivers),
    )
    write = build_write(variables, stored, f"change {format_name_list(changed_names)} of {stack}")
    return write.merge(data_key_transaction), changed_names


def list_variable_losses(
    state: ClusterState, vault: Vault, stack: StackName, changes: Mapping[str, str | None]
) -> Iterator[Loss]:
    """Yield the stored values that changes delete, and the generated ones that they replace. Raises `NoDataKey`."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    if stored is None:
        return
    variables = stored.value
    values = _decrypt_values(state, vault, variables)
    for name in variables.names:
        if name not in changes or (name in values and changes[name] == values[name]):
            continue
        is_generated = name in values and _may_be_generated(variables, name, values[name])
        if changes[name] is None or is_generated:
            fate = "deleted" if changes[name] is None else "replaced"
            text = f"The stored value of {name} in {stack} is {fate}."
            if is_generated:
                text += f" It may have been generated, and 'swarmlet env ls --stack {stack} --reveal' still shows it."
            yield Loss(kind=LossKind.VARIABLE, subject=name, text=text, is_only_copy=is_generated)


def _may_be_generated(variables: StackVariables, name: str, value: str) -> bool:
    """Return False if a value certainly came from outside the cluster."""
    if name in variables.supplied:
        return False
    # Earlier releases recorded no origin. Only templates and `--generate` make values, and the latter has one form.
    has_generated_form = re.fullmatch(f"[0-9a-f]{{{2 * GENERATED_BYTES}}}", value) is not None
    return has_generated_form or ORIGIN_VARIABLE in variables.names


def _decrypt_values(state: ClusterState, vault: Vault, variables: StackVariables) -> dict[str, str]:
    """Return a stack's variables, or none if their key is lost. Raises `NoDataKey` if this node awaits its keys."""
    if not variables.values:
        return {}
    if not vault.is_data_key_missing(state, variables.values):
        return json.decode(vault.decrypt(state, variables.values), type=dict[str, str])
    if not vault.is_ready(state):
        raise NoDataKey
    return {}  # no voter has the key, so the values are lost


def _refuse(stack: str, why: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("stack-variables", STACK_VARIABLES + stack, f"stack {stack} {why}"))
