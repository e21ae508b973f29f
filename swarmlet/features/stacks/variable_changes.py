"""Compares a stack's stored variables with those that its current deployment has used."""

import re

from swarmlet.api.schema.stacks import UndeployedVariable, UndeployedVariables
from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.ids import StackName
from swarmlet.model.stack_variables import BOOKKEEPING_VARIABLES, STACK_VARIABLES, digest_variable
from swarmlet.model.state import ClusterState
from swarmlet.workloads.encryption.sources import StackSource, load_current_source
from swarmlet.workloads.encryption.variables import decrypt_variables


def find_undeployed_variables(state: ClusterState, vault: Vault, stack: StackName) -> UndeployedVariables:
    """Return the changes that a stack's next deploy would apply. Raises `NoDataKey` or `AdmissionError`."""
    stored = state.tables[STACK_VARIABLES].objects.get(stack)
    if stored is None:
        return UndeployedVariables(changes=[])
    current = state.current_deployment(stack)
    if current is None:
        return UndeployedVariables(changes=[UndeployedVariable(name=name, action="set") for name in stored.value.names])

    source = load_current_source(state, vault, stack)
    deployed = source.project.stored_variables
    if deployed is None:
        # A rollback brings back older values, however recent it is itself.
        is_newer = stored.value.changed_at <= current.value.created_at and not current.value.is_rollback
        return UndeployedVariables(changes=[], is_known=is_newer)

    digests = {name: digest_variable(name, value) for name, value in decrypt_variables(state, vault, stack).items()}
    # The request's own variables were deployed too, and remain if a stored one of their name is deleted.
    deployed_digests = source.variable_digests
    next_digests = source.supplied_digests | digests
    used_names = _list_words(source) | set(deployed.env_file_names)
    if deployed.lacks_env_file:
        used_names |= digests.keys() - BOOKKEEPING_VARIABLES

    changes = []
    for name in sorted(used_names & {*deployed_digests, *next_digests}):
        if deployed_digests.get(name) != next_digests.get(name):
            changes.append(UndeployedVariable(name=name, action="set" if name in digests else "unset"))
    return UndeployedVariables(changes=changes)


def _list_words(source: StackSource) -> set[str]:
    """Return every name by which a source could refer to a variable."""
    words = set(source.project.indirect_variables)
    for text in source.files.values():
        words.update(re.findall(r"\w+", text, re.ASCII))
    return words
