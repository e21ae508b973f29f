"""Look for the risks that only the Compose files or decrypted specs show, which the pure core cannot read."""

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.access import find_unread_rules
from swarmlet.features.deployments.plan.core import Findings, PlanRequest, is_disposable
from swarmlet.features.deployments.plan.database_risks import find_moved_databases, find_unsaved_upgrades
from swarmlet.features.deployments.plan.displacement import find_displaced_services
from swarmlet.features.deployments.plan.empty_guards import find_empty_guards
from swarmlet.features.deployments.plan.remembered import find_precedents
from swarmlet.features.deployments.plan.replicated_memory import find_unlogged_replication
from swarmlet.features.deployments.plan.requests import ParsedRequest
from swarmlet.model.ids import ServiceId
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.encryption.templates import decrypt_spec


def collect_findings(inputs: ReconcileInput, vault: Vault, parsed: ParsedRequest, request: PlanRequest) -> Findings:
    """Compare a stack before and after a deploy. This does no I/O, but its cost grows with the stack."""
    before = inputs.state
    after = request.after
    stack = request.change.stack
    if is_disposable(before, stack):
        return Findings()

    def decrypt_present(id_: ServiceId) -> ServiceSpec | None:
        stored = before.services.get(id_)
        return decrypt_spec(before, vault, id_, stored.value.spec) if stored else None

    unread_rules = find_unread_rules(parsed.stack, list_services(before, stack))
    empty_guards = find_empty_guards(parsed.stack, parsed.request, decrypt_present)
    return Findings(
        precedents=find_precedents(before, after, vault, request.deployment, parsed.request, parsed.stack, inputs.now),
        open_access=[*unread_rules, *empty_guards],
        unlogged_replication=list(find_unlogged_replication(stack, parsed.stack.services, decrypt_present)),
        displacements=list(find_displaced_services(before, after, vault, stack, parsed.request)),
        moved_databases=list(find_moved_databases(before, after, vault, stack)),
        unsaved_upgrades=list(find_unsaved_upgrades(before, after, vault, stack)),
    )
