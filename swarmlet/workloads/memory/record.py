"""Read and write a stack's memory. It is empty, and stays so, until all nodes can read the record."""

from swarmlet.model.ids import StackName
from swarmlet.model.releases.features import downgrade_to_level
from swarmlet.model.stack_memory import ENTRIES_MAX, MEMORY_LEVEL, STACK_MEMORIES, StackMemory
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write


def get_memory(state: ClusterState, stack: StackName) -> StackMemory:
    """Return a stack's memory. A new stack does not inherit that of a namesake whose data is gone."""
    stored = state.tables[STACK_MEMORIES].objects.get(stack)
    if stored is None or _is_gone(state, stack):
        return StackMemory(stack=stack)
    memory: StackMemory = stored.value
    return memory


def build_memory_write(state: ClusterState, memory: StackMemory) -> Transaction:
    """Return the transaction that stores a memory without its oldest entries. It is empty if nothing changes."""
    stored = state.tables[STACK_MEMORIES].objects.get(memory.stack)
    limited = StackMemory(
        stack=memory.stack,
        rehearsals=memory.rehearsals[-ENTRIES_MAX:],
        undone=memory.undone[-ENTRIES_MAX:],
        rotations=memory.rotations[-ENTRIES_MAX:],
        logins=memory.logins[-ENTRIES_MAX:],
        login_change=memory.login_change,
        builds=memory.builds,
    )
    limited = downgrade_to_level(limited, state.active_feature_level)
    previous = stored.value if stored else StackMemory(stack=memory.stack)
    # A copy's data is disposable, so its deploys have no risks.
    if limited == previous or state.active_feature_level < MEMORY_LEVEL or state.is_copy(memory.stack):
        return Transaction((), ())
    return build_write(limited, stored)


def build_memory_deletions(state: ClusterState) -> list[Transaction]:
    """Return the transactions that delete the memories of the stacks that are gone with all their volumes."""
    deletions = []
    for stored in state.tables[STACK_MEMORIES].objects.values():
        if _is_gone(state, stored.value.stack):
            deletions.append(stored.build_delete(f"forget the removed stack {stored.value.stack}"))
    return deletions


def _is_gone(state: ClusterState, stack: StackName) -> bool:
    return stack not in state.stacks and not state.volumes_of_stack(stack)
