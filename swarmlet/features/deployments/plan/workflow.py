"""Turn Compose files into the transaction that gives a stack their services. A plan runs the same steps.

1. `StackUpdate.load` parses the Compose files and validates the stack's certificates, in a child process.
2. `build_transaction` pins images, encrypts secrets, runs admission and the tenancy checks, and finds the risks. It
   runs again whenever the state has changed in the meantime, so it must be safe to repeat.
3. `describe` reports what that transaction changes, and the problems that do not prevent it.
4. The caller commits it. `features.deployments` does so only once all risks are approved.
5. `finish` acts on the cluster. It follows the commit, so a plan or a refused deploy never reaches it.

The steps whose cost grows with the stack run in a thread, on a copy of the state.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Self, TypeVar

import structlog
from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.authorization import catch_up_with_leader, check_permission
from swarmlet.api.schema.services import ServiceState
from swarmlet.api.schema.stacks import DeployReply, DeployRequest
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.api.service_views import describe_closed_ports, describe_nodes_pinned_by_volumes, service_view
from swarmlet.api.transactions import new_salt
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.plan.access import find_lost_protection, find_unread_rules, keep_host_modes
from swarmlet.features.deployments.plan.adopted_paths import build_adoption_marks, omit_old_copies, select_sent_paths
from swarmlet.features.deployments.plan.bundles import BundleWrites, list_mounted_fingerprints
from swarmlet.features.deployments.plan.compose_files import add_source_locations, collect_files, parse_files
from swarmlet.features.deployments.plan.conversions import ConversionPlan, plan_conversions
from swarmlet.features.deployments.plan.displacement import choose_recorded_place, find_displaced_services
from swarmlet.features.deployments.plan.distance_warnings import forecast_distance_warnings
from swarmlet.features.deployments.plan.edits import Origin, complete_edit, find_redeclared, load_mounted_values
from swarmlet.features.deployments.plan.empty_guards import find_empty_guards
from swarmlet.features.deployments.plan.lost_values import remember_variables, require_variables
from swarmlet.features.deployments.plan.only_images import require_no_later_change
from swarmlet.features.deployments.plan.release import (
    describe_release,
    isolate_if_clone,
    keep_scale,
    require_credential,
)
from swarmlet.features.deployments.plan.remembered import find_precedents
from swarmlet.features.deployments.plan.removed_files import EarlierListings, load_earlier_listings
from swarmlet.features.deployments.plan.replaced_files import measure_replaced_files
from swarmlet.features.deployments.plan.replicated_memory import find_unlogged_replication
from swarmlet.features.deployments.plan.risks import (
    find_downgrades,
    find_file_deletions,
    find_moved_databases,
    find_unsaved_upgrades,
    judge_snapshot,
    merge_risks,
)
from swarmlet.features.deployments.plan.volume_changes import describe_volume_changes, refresh_sizes
from swarmlet.features.deployments.undo.detached_data import find_detached_data
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.features.ingress.certificates.imports import CertificateImporter, ValidatedCertificate
from swarmlet.features.secrets.changes import SecretWrites, encrypt_stack_files
from swarmlet.features.volumes.snapshots.estimates import estimate_snapshot
from swarmlet.model.access import Permission, Principal
from swarmlet.model.deployments import Deployment, Risk
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import SERVICES, Task
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.network.routing.ingress_routes import build_ingress_rules, find_middleware_conflicts
from swarmlet.network.routing.opened_routes import collect_shared_middlewares
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.admission.policies import notices
from swarmlet.workloads.admission.policies.vulnerabilities import vulnerability_warnings
from swarmlet.workloads.admission.ports import find_http_port_owner
from swarmlet.workloads.admission.tenancy import check_certificate_hosts, check_tenant_isolation
from swarmlet.workloads.admission.volume_warnings import volume_warnings
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.deployments import find_blocking_deployment, list_services
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions
from swarmlet.workloads.encryption.state_keys import current_state_key
from swarmlet.workloads.encryption.templates import decrypt_spec, encrypt_templates, ensure_state_key
from swarmlet.workloads.encryption.variables import decrypt_variables

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.features.deployments.plan.parser_process import UntrustedFiles

T = TypeVar("T")
_THREAD = ThreadPoolExecutor(1, "deploy")
"""All deploys share one thread, so that no number of them can occupy the threads that the leader needs."""

log = structlog.get_logger()


class UpdateEffects(Struct, frozen=True):
    """What the transaction of a `StackUpdate` does."""

    before: ClusterSnapshot
    after: ClusterState
    activated: Deployment | None
    """The deployment as the transaction activates it. None if the stack already has these services."""
    is_blocked: bool
    """Whether the transaction must not be committed, because a snapshot or a restore of the stack is in progress."""
    risks: list[Risk]
    warnings: list[WarningText]
    """Those about unprotected data, clones and replaced deployments, which a plan shows too."""
    saved_files: Sequence[str] = ()
    """For each service whose old containers have files outside volumes, a sentence on how to fetch them."""


class StackUpdate:
    """One request to deploy a stack. `load` and `build_transaction` raise `AdmissionError`."""

    def __init__(
        self,
        agent: AgentContext,
        principal: Principal,
        parsed: "ParsedStack",
        secrets: Mapping[str, SecretEnvelope],
        certificates: Sequence[ValidatedCertificate],
        files: "UntrustedFiles",
        request: DeployRequest,
        kept: Collection[str],
    ) -> None:
        """`kept` has the ids of the secrets and configs whose present values an edit keeps."""
        self._agent = agent
        self._principal = principal
        self.parsed = parsed
        self._secrets = secrets
        self._certificates = certificates
        self._files = files
        self._request = request
        self._kept = kept
        self._stack = StackName(parsed.spec.name)
        self._salt = new_salt()
        self.images = ImagePinner(agent, principal, self._stack, pulls=request.pulls)
        self._earlier_listings: EarlierListings = {}
        self._snapshot_risk: Risk | None = None
        """Why the volumes cannot have a snapshot, according to the last measurement."""
        self._conversions = ConversionPlan()
        """The databases that get another major version, according to the last measurement."""
        self._breaks_old_code = False
        """Whether an earlier rehearsal calls for stopping the old tasks first, according to the last transaction."""
        self.bundles: BundleWrites
        """The relative paths according to the transaction that was built last."""
        self.effects: UpdateEffects
        """The effects of the transaction that was built last."""

    @classmethod
    async def load(
        cls,
        agent: AgentContext,
        principal: Principal,
        stack: StackName,
        request: DeployRequest,
        secrets: Mapping[str, SecretEnvelope],
    ) -> Self:
        """Parse and validate a request.

        Args:
            principal: The caller, who is already authorized to deploy this stack.
            secrets: The values that the client sent encrypted, by secret id.
        """
        if request.vacated_ports:
            check_permission(principal, Permission.ADMINISTER)
        await catch_up_with_leader(agent)  # a variable may just have been set through another node

        # An edit has only the Compose files. It keeps the values of the secrets and configs that the stack has now.
        origins: dict[str, Origin] = {}
        kept: dict[str, SecretEnvelope] = {}
        if request.edits:
            state = agent.consensus.replica.state.copy()
            completion = _THREAD.submit(complete_edit, state, agent.vault, stack, request)
            request, origins = await asyncio.wrap_future(completion)
            kept = await asyncio.wrap_future(_THREAD.submit(load_mounted_values, state, agent.vault, stack, origins))

        # The files are parsed with the stack's stored variables, which those of the request override.
        stored = decrypt_variables(agent.consensus.replica.state, agent.vault, stack)
        request_with_variables = request.model_copy(update={"variables": stored | request.variables})
        # The deployment's source omits stored values, whether or not the client has sent them.
        unstored_variables = request.variables.items() - stored.items()
        request = request.model_copy(update={"variables": dict(sorted(unstored_variables))})

        context = agent.admission_context().without_foreign_ports(request.vacated_ports)
        proxy = find_http_port_owner(agent.consensus.replica.state, context, ignored_stack=stack)
        mounted = list_mounted_fingerprints(agent.consensus.replica.state, agent.vault, stack)
        collect = partial(collect_files, principal.name, stack, proxy=proxy, mounted_fingerprints=mounted)
        files = await collect(request_with_variables, {**kept, **secrets})
        parsed, certificates = await parse_files(files)
        # A secret that the edit takes from another file or variable must not keep its old value, so parse again.
        if redeclared := find_redeclared(origins, parsed):
            kept = {id_: envelope for id_, envelope in kept.items() if id_ not in redeclared}
            files = await collect(request_with_variables, {**kept, **secrets})
            parsed, certificates = await parse_files(files)
        if stack in agent.consensus.replica.state.clones:
            certificates = ()  # they are for the parent's hosts
        return cls(agent, principal, parsed, {**kept, **secrets}, certificates, files, request, kept.keys())

    async def describe(self, transaction: Transaction) -> DeployReply:
        """Describe the transaction that was built last. The reply's `revision` is left to the caller."""
        after = replace(self.effects.before, state=self.effects.after)
        volumes = await asyncio.wrap_future(_THREAD.submit(self._describe_volumes, transaction))
        await refresh_sizes(self._agent, volumes)
        warnings = await asyncio.wrap_future(_THREAD.submit(self._collect_warnings, transaction, after))
        warnings += await forecast_distance_warnings(after, self._stack)
        keys = (operation.key for operation in transaction.operations)
        changed = [key.removeprefix(SERVICES) for key in keys if key.startswith(SERVICES)]
        services = stacks.services_of_stack(after.state, self._stack)
        return DeployReply(
            revision=0,
            changed=changed,
            removed=[id_ for id_ in changed if id_ not in services],
            warnings=warnings,
            revisions={id_: stored.value.revision for id_, stored in services.items()},
            volumes=volumes,
            sent_paths=self.bundles.sent,
            saved_files=list(self.effects.saved_files),
        )

    async def finish(self) -> list[str]:
        """Do what follows the commit, and return the hosts whose certificate has changed."""
        imported = await self._import_certificates()
        await self._retry_parked_tasks()
        return imported

    async def _run_in_thread(self, step: Callable[[ClusterSnapshot], T]) -> T:
        snapshot = self._agent.take_snapshot()
        snapshot = replace(snapshot, state=snapshot.state.copy())  # the live state keeps changing
        return await asyncio.wrap_future(_THREAD.submit(step, snapshot))

    async def build_transaction(self, deployment: Deployment | None, *, is_dry_run: bool) -> Transaction:
        """Return the deploy's transaction. It is empty if `bundles` has some that must be uploaded first.

        Args:
            deployment: The record to activate. The caller must then respect `UpdateEffects.is_blocked`. Without a
                record, a new one is made, and a blocked update is refused.
        """
        agent = self._agent
        images = self.images
        try:
            digests = self._request.digests
            spec = await images.pin_stack(self.parsed.spec, is_dry_run=is_dry_run, digests=digests)
            sent_paths = select_sent_paths(agent.consensus.replica.state, agent.vault, self.parsed)
            self._earlier_listings = await load_earlier_listings(agent, sent_paths)
            context = agent.admission_context().without_foreign_ports(self._request.vacated_ports)
            context = replace(context, unverified=images.unverified, unbuilt=images.unbuilt)
            key = None if is_dry_run else current_state_key(agent.consensus.replica.state, agent.vault)
            build = partial(self._build_deploy, deployment, spec, context)
            self._snapshot_risk = None
            self._conversions = ConversionPlan()
            self._breaks_old_code = False
            transaction = await self._run_in_thread(partial(build, key))
            # Only the built transaction shows which volumes get a snapshot. If they cannot, it is built without one.
            self._snapshot_risk = await self._judge_snapshot()
            self._conversions = await self._plan_conversions()
            # The cluster has no encryption key yet. Creating it is a commit, which neither a dry run nor a refused
            # deploy may cause. So the first build above had no key, and is repeated now that it was admitted.
            lacks_key = key is None and not is_dry_run
            if lacks_key:
                key = await ensure_state_key(agent.consensus, agent.vault)
            if lacks_key or self._snapshot_risk or self._conversions.risks or self._breaks_old_code:
                transaction = await self._run_in_thread(partial(build, key))
        except AdmissionError as refused:
            raise await add_source_locations(refused, self._files) from refused
        if self.bundles.missing and not is_dry_run:
            return Transaction((), ())
        await self._measure_replaced_files()
        return transaction

    async def _measure_replaced_files(self) -> None:
        """Add the files outside volumes to the effects of the transaction that was built last."""
        effects = self.effects
        replaced = await measure_replaced_files(self._agent, effects.before.state, effects.after, self._stack)
        self.effects = replace(effects, risks=[*effects.risks, *replaced.risks], saved_files=replaced.notices)

    async def _judge_snapshot(self) -> Risk | None:
        """Measure the snapshot of the transaction that was built last, and return the risk if it cannot be taken."""
        effects = self.effects
        # A blocked deployment is planned again before it is activated.
        if effects.activated is None or effects.is_blocked or not effects.activated.snapshots:
            return None
        volumes = [effects.before.state.volumes[name].value for name in effects.activated.snapshots]
        # A volume that the deploy converts to btrfs gets its snapshot afterwards, and then nothing is copied.
        converted_names = list_pending_conversions(effects.after, list_services(effects.after, self._stack))
        inputs = effects.before.reconcile_input
        copied_volumes = [volume for volume in volumes if volume.name not in converted_names]
        estimates = await estimate_snapshot(self._agent, copied_volumes)
        is_requested = self._request.snapshot is True
        return judge_snapshot(inputs, self._stack, volumes, estimates, is_time_limited=not is_requested)

    async def _plan_conversions(self) -> ConversionPlan:
        """Measure the databases whose image the transaction that was built last changes."""
        effects = self.effects
        if effects.activated is None or effects.is_blocked:
            return ConversionPlan()
        return await plan_conversions(self._agent, effects.before.state, effects.after, self._stack)

    def _takes_snapshot(self, state: ClusterState, deployment: Deployment | None) -> bool:
        """Return whether the stack's volumes get a snapshot, if the deploy starts a task."""
        # A clone's data is a disposable copy.
        if self._stack in state.clones or self._snapshot_risk is not None:
            return False
        # Going without one is like accepting a risk, which neither a commit nor a coding agent may do.
        may_decline = deployment is None or deployment.origin.is_user
        return not (may_decline and self._request.snapshot is False)

    def _build_deploy(
        self,
        deployment: Deployment | None,
        spec: StackSpec,
        context: AdmissionContext,
        key: StateKey | None,
        snapshot: ClusterSnapshot,
    ) -> Transaction:
        """Build the transaction from a spec with pinned images, and record its `effects`."""
        state = snapshot.state
        vault = self._agent.vault
        require_variables(state, vault, self._request, self.parsed)
        if deployment is not None and deployment.updates:
            spec = keep_scale(state, spec)
        spec, own_secrets, clone_warnings = isolate_if_clone(state, vault, keep_host_modes(state, spec))
        # Read the secrets that an edit keeps again, since they may have been rotated after `load`.
        rotated = load_mounted_values(state, vault, self._stack, self._kept)
        spec, secret_writes = self._encrypt_secrets(state, spec, key, {**self._secrets, **rotated, **own_secrets})

        recorded_request = omit_old_copies(self._request, self.bundles.paths)
        recorded_request.repository = choose_recorded_place(state, vault, self._stack, self._request)
        release = describe_release(state, vault, key, self._principal.name, recorded_request, self.parsed)
        release = replace(release, takes_snapshot=self._takes_snapshot(state, deployment))
        release = replace(release, conversions=tuple(self._conversions.by_volume.values()))
        if deployment is not None and deployment.updates and (updated := state.current_deployment(self._stack)):
            # Files that lack an update are held by the risk `downgrades`, and those that have it replace no edit.
            release = replace(release, is_edit=updated.value.is_edit)
        # While a snapshot or a restore is in progress, the transaction is built only as a plan.
        is_blocked = find_blocking_deployment(state, self._stack) is not None
        if deployment is not None:
            unhealthy = self._list_services_to_retry(snapshot, deployment)
            deployment = deployment.model_copy(update={"is_known_to_break_old_code": self._breaks_old_code})
            release = replace(release, deployment=deployment, unhealthy=unhealthy, is_plan=is_blocked)
        transaction = self._admit(state, spec, context, release).merge(self.images.build_pins(state, spec))
        transaction = self.images.protect(state, spec, transaction, self.bundles.uploads)
        transaction = secret_writes.merge_into(transaction).merge(build_adoption_marks(state, self.bundles.paths))
        if key is not None and not release.source:
            transaction = transaction.merge(remember_variables(state, self._stack, self._request))

        # Compare the states before and after the transaction.
        after = state.after(transaction)
        if deployment is not None and deployment.updates and not self.bundles.missing:
            require_no_later_change(state, after, deployment)
        current = after.current_deployment(self._stack)
        assert current is not None, "the first deploy activates a deployment"
        previous = state.current_deployment(self._stack)
        is_unchanged = previous is not None and previous.value.number == current.value.number
        activated = None if is_unchanged else current.value
        precedents = find_precedents(state, after, vault, deployment, self._request, self.parsed)
        self._breaks_old_code = precedents.breaks_old_code
        warnings = [*clone_warnings, *precedents.notices]
        if activated is not None:
            transaction = transaction.merge(precedents.memory_write)
        risks = [*self._find_risks(state, after), *precedents.risks]
        self.effects = UpdateEffects(snapshot, after, activated, is_blocked, merge_risks(risks), warnings)
        return transaction

    def _list_services_to_retry(self, snapshot: ClusterSnapshot, deployment: Deployment) -> list[str]:
        """Return the services for whose health a deploy waits even if it changes nothing."""
        state = snapshot.state
        current = state.current_deployment(self._stack)
        # A record exists already if the client has opened the deployment before building, or if it has had to wait.
        has_own_record = deployment.number in state.deployments.get(self._stack, ())
        # A request that is merely repeated joins the deployment that it has begun, instead of superseding it.
        if current is None or not (current.value.status.is_outcome or has_own_record):
            return []
        starts = self._request.starts
        names = []
        for service in list_services(state, self._stack):
            should_run = starts or not service.is_stopped
            if should_run and service_view(snapshot, service).state is not ServiceState.HEALTHY:
                names.append(service.spec.name)
        return names

    def _find_risks(self, before: ClusterState, after: ClusterState) -> Iterator[Risk]:
        """Yield the ways in which the deploy could lose data or open routes. Each needs an approval."""
        if self._stack in before.clones:
            return  # a clone's data is a disposable copy
        yield from find_lost_protection(before, after)
        yield from find_unread_rules(self.parsed, list_services(before, self._stack))
        yield from find_empty_guards(self.parsed, self._request, partial(self._decrypt_present, before))
        yield from find_file_deletions(self.bundles.sent)
        yield from find_downgrades(before, after, self._stack)
        yield from self._conversions.risks
        yield from find_unlogged_replication(self._stack, self.parsed.services, partial(self._decrypt_present, before))
        detachments = [*find_detached_data(before, after, self._stack)]
        detachments += find_moved_databases(before, after, self._agent.vault, self._stack)
        detached_volumes = {risk.subject for risk in detachments}
        yield from find_displaced_services(
            before, after, self._agent.vault, self._stack, self._request, detached_volumes
        )
        # A conversion takes the data to the place where the new version looks for it.
        yield from (risk for risk in detachments if risk.subject not in self._conversions.by_volume)
        if self._snapshot_risk is not None:
            yield self._snapshot_risk
        # With --no-snapshot, the user has already chosen to go without one.
        if self._request.snapshot is not False:
            yield from find_unsaved_upgrades(before, after, self._agent.vault, self._stack)

    def _decrypt_present(self, state: ClusterState, id_: ServiceId) -> ServiceSpec | None:
        stored = state.services.get(id_)
        return decrypt_spec(state, self._agent.vault, id_, stored.value.spec) if stored else None

    def _encrypt_secrets(
        self, state: ClusterState, spec: StackSpec, key: StateKey | None, secrets: Mapping[str, SecretEnvelope]
    ) -> tuple[StackSpec, SecretWrites]:
        """Return the spec with its private values encrypted, and the writes that store its secrets."""
        agent = self._agent
        writes = SecretWrites(state, agent.vault, agent.clocks.now())
        self.bundles = BundleWrites(state, agent.vault, writes, self.parsed, self._earlier_listings)
        spec = self.bundles.add_references(spec)
        spec = encrypt_stack_files(state, writes, spec, secrets)
        spec = encrypt_templates(state, agent.vault, key, spec)
        return spec, writes

    def _admit(
        self, state: ClusterState, spec: StackSpec, context: AdmissionContext, release: stacks.Release
    ) -> Transaction:
        """Check the spec against the cluster's policies and the caller's permissions."""
        hosts: list[str] = []
        for certificate in self._certificates:
            hosts += certificate.chain.names
        starts = self._request.starts
        now = self._agent.clocks.now()
        transaction = stacks.build_deploy(state, spec, now, context, self._salt, starts, release)
        check_tenant_isolation(state, self._principal, transaction)
        check_certificate_hosts(state, self._principal, self.parsed.spec, hosts)
        return transaction.merge(require_credential(state, self._principal, self._stack))

    async def _import_certificates(self) -> list[str]:
        """Store the stack's certificates, and return the hosts whose certificate changed."""
        imports = self._agent.get(CertificateImporter)
        return [certificate.host for certificate in self._certificates if await imports.import_if_changed(certificate)]

    async def _retry_parked_tasks(self) -> None:
        """Retry tasks that wait after repeated failures. Users expect this even if the file has not changed."""
        snapshot = self._agent.take_snapshot()
        services = stacks.services_of_stack(snapshot.state, self._stack)
        parked_tasks = []
        for service in services:
            for stored in snapshot.state.tasks_of(service):
                status = snapshot.task_status(stored.value)
                if status is not None and status.parked:
                    parked_tasks.append(stored.value)
        await asyncio.gather(*map(self._retry_task, parked_tasks))

    async def _retry_task(self, task: Task) -> None:
        try:
            await self._agent.get(TaskRpc).retry(task)
        except SwarmletError as error:  # the task's node retries on its own later
            log.info("task_not_retried", task=task.id, reason=str(error))

    def _describe_volumes(self, transaction: Transaction) -> list[VolumePlanView]:
        before = self.effects.before
        after = self.effects.after
        has_mounts = any(spec.template.mounts for spec in self.parsed.services.values())
        if not before.state.volumes and not has_mounts:
            return []
        service_ids = {
            *stacks.services_of_stack(before.state, self._stack),
            *stacks.services_of_stack(after, self._stack),
        }
        return describe_volume_changes(before, after, transaction, service_ids)

    def _collect_warnings(self, transaction: Transaction, snapshot: ClusterSnapshot) -> list[WarningText]:
        """Return the warnings about a transaction, given the cluster as it would be afterwards."""
        stack = self._stack
        warnings = [
            *volume_warnings(self.effects.before.state, stack, transaction),
            *self.effects.warnings,
            *self.bundles.warnings,
            *self.images.warnings,
            *(warning.describe() for warning in self.parsed.warnings),
        ]
        for id_, stored in stacks.services_of_stack(snapshot.state, stack).items():
            service = stored.value
            problems = (
                *describe_closed_ports(snapshot.observed, service, snapshot.http_ports),
                describe_nodes_pinned_by_volumes(snapshot, service),
            )
            warnings += [WarningKind.SERVICE_PROBLEM.describe(f"{id_}: {problem}") for problem in problems if problem]
        warnings += _describe_middleware_conflicts(snapshot.state, stack)
        warnings += vulnerability_warnings(self.effects.before.state, snapshot.state, stack, snapshot.now)
        warnings += notices.expiring_exception_warnings(snapshot.state, stack, snapshot.now)
        return warnings


def _describe_middleware_conflicts(state: ClusterState, stack: StackName) -> list[WarningText]:
    """Describe the stack's routes that deny all requests because of shared middlewares."""
    # A route may use a middleware that a service of any stack defines.
    shared_middlewares = collect_shared_middlewares(state)
    rules = []
    for id_, stored in stacks.services_of_stack(state, stack).items():
        rules += [(id_, rule) for rule in build_ingress_rules(id_, stored.value.spec)]
    conflicts = find_middleware_conflicts(rules, shared_middlewares)
    return [WarningKind.MIDDLEWARE_CONFLICT.describe(str(conflict)) for conflict in conflicts]
