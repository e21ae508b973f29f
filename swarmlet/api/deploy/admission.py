"""Deploy admission, with the slow evaluation of CEL rules kept off the event loop."""

import asyncio
import time

from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.controllers.stacks import commands as stacks


async def admit_deploy(
    state: ClusterState, spec: StackSpec, context: AdmissionContext, salt: str, starts: bool
) -> Transaction:
    """Check a stack against the rules and policies, and return the deploy's transaction. Raises `Refused`."""
    if not effective_policy(state, spec.name).rules:
        return stacks.build_deploy(state, spec, time.time(), context, salt, starts)
    state = state.copy()  # the live state keeps changing
    return await asyncio.to_thread(stacks.build_deploy, state, spec, time.time(), context, salt, starts)
