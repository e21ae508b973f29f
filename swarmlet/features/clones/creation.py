"""Build the transaction that creates a clone: its record, stack and variables, and the operations that fill it."""

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.features.backups.stack_copies import SourceCluster, StackCopier
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.stacks.overrides import build_overrides
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.access import Principal
from swarmlet.model.clones import Sanitizer
from swarmlet.model.ids import StackName, is_rehearsal, service_id
from swarmlet.model.secrets import StateKey
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import VOLUME_OPERATIONS
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.encryption.clones import reencrypt_restrictions
from swarmlet.workloads.encryption.variables import build_variables_copy


class CloneBuilder:
    """One request for a clone. Without a key (dry run), private fields stay plaintext."""

    def __init__(
        self, agent: AgentContext, key: StateKey | None, principal: Principal, parent: StackName, request: CloneRequest
    ) -> None:
        self._vault, self._key, self._principal = agent.vault, key, principal
        self._parent, self._request = parent, request
        self._context = replace(agent.admission_context(), is_copy=True)

    def build(self, snapshot: ClusterSnapshot, preview_of: str = "", domain: str = "") -> Transaction:
        """Return the transaction. Its cost grows with the stack, so run it in a thread. Raises `AdmissionError`."""
        state, inputs, request = snapshot.state, snapshot.reconcile_input, self._request
        planned = plan_clone(inputs, self._parent, request, self._principal.name, preview_of, domain)
        assert planned.clone is not None
        clone = reencrypt_restrictions(state, self._vault, self._key, planned.clone)
        planned = planned._replace(clone=clone)
        copier = StackCopier(inputs, self._vault, self._key, replace(self._context, preview_of=preview_of))
        copy = copier.build_copy(SourceCluster(state, self._vault), planned)
        if not is_rehearsal(clone.name):  # its deploys are made for the parent, with the parent's variables
            copy = copy.merge(build_variables_copy(state, self._vault, self._parent, clone.name))
        keys = (operation.key for operation in copy.operations if operation.key.startswith(VOLUME_OPERATIONS))
        sanitizer = None
        if request.sanitizer:
            name, *command = request.sanitizer
            service, run = service_id(planned.name, name), OneOffRequest(command=tuple(command))
            sanitizer = Sanitizer(service=name, overrides=build_overrides(state, self._vault, self._key, service, run))
        ids = tuple(key.removeprefix(VOLUME_OPERATIONS) for key in keys)
        record = build_write(clone.model_copy(update={"operations": ids, "sanitizer": sanitizer}), None)
        transaction = check_tenant_isolation(state, self._principal, copy).merge(record)
        transaction = transaction.with_preconditions(state.stacks[self._parent].unchanged_precondition)
        return replace(transaction, reason=f"clone {self._parent} as {request.name}")
