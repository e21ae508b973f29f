"""Build the transaction that creates a clone: its record, stack and variables, and the operations that fill it."""

from collections.abc import Mapping

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.requests import EarlierData, plan_clone
from swarmlet.features.clones.stack_copies import SourceCluster, StackCopier, build_record
from swarmlet.features.stacks.overrides import build_overrides
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.access import Principal
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.clones import Sanitizer
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.objects import STACKS
from swarmlet.model.rehearsals import RehearsalOverrides
from swarmlet.model.secrets import StateKey
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.encryption.clones import decrypt_restrictions, reencrypt_restrictions
from swarmlet.workloads.encryption.variables import build_variables_copy


class CloneBuilder:
    """One request for a clone. Without a key (dry run), private fields stay plaintext."""

    def __init__(
        self, agent: AgentContext, key: StateKey | None, principal: Principal, parent: StackName, request: CloneRequest
    ) -> None:
        self._vault = agent.vault
        self._key = key
        self._principal = principal
        self._parent = parent
        self._request = request
        self._context = replace(agent.admission_context(), is_copy=True)

    def list_warnings(self, snapshot: ClusterSnapshot, earlier: EarlierData) -> tuple[str, ...]:
        """Return the messages about the data that the clone would lack. Raises `AdmissionError`."""
        inputs = snapshot.reconcile_input
        planned = plan_clone(inputs, self._parent, self._request, self._principal.name, earlier=earlier)
        assert planned.clone is not None
        return planned.clone.warnings

    def build(
        self,
        snapshot: ClusterSnapshot,
        preview_of: str = "",
        domain: str = "",
        earlier: EarlierData | None = None,
        overrides: Mapping[str, RehearsalOverrides] | None = None,
    ) -> Transaction:
        """Return the transaction. Its cost grows with the stack, so run it in a thread. Raises `AdmissionError`."""
        state = snapshot.state
        inputs = snapshot.reconcile_input
        planned = plan_clone(inputs, self._parent, self._request, self._principal.name, preview_of, domain, earlier)
        assert planned.clone is not None
        clone = reencrypt_restrictions(state, self._vault, self._key, planned.clone)
        # A saved cluster state could not decrypt this cluster's texts.
        planned = planned._replace(clone=decrypt_restrictions(state, self._vault, clone), overrides=overrides or {})

        copier = StackCopier(inputs, self._vault, self._key, replace(self._context, preview_of=preview_of))
        saved_source = earlier.source if earlier else None
        copy = copier.build_copy(saved_source or SourceCluster(state, self._vault), planned)
        # A rehearsal is a temporary clone on which a release is tried. It needs no variables of its own, because its
        # deploys are made for the parent, with the parent's variables.
        if clone.purpose is not ClonePurpose.REHEARSAL:
            copy = copy.merge(build_variables_copy(state, self._vault, self._parent, clone.name))

        sanitizer = self._build_sanitizer(state, planned.name)
        record = build_record(clone.model_copy(update={"sanitizer": sanitizer}), copy)
        transaction = check_tenant_isolation(state, self._principal, copy).merge(record)
        parent_key = STACKS + self._parent
        transaction = transaction.with_preconditions(RevisionPrecondition(parent_key, state.revision_of(parent_key)))
        return replace(transaction, reason=f"clone {self._parent} as {self._request.name}")

    def _build_sanitizer(self, state: ClusterState, clone_name: StackName) -> Sanitizer | None:
        """Return the one-off command that removes personal data from the clone, if the request has one."""
        if not self._request.sanitizer:
            return None
        service_name, *command = self._request.sanitizer
        run = OneOffRequest(command=tuple(command))
        overrides = build_overrides(state, self._vault, self._key, service_id(clone_name, service_name), run)
        return Sanitizer(service=service_name, overrides=overrides)
