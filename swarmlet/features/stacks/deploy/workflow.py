"""The steps of a deploy. A plan runs the same steps and stops before the commit.

1. `Deployment.load` parses the Compose files and validates the stack's certificates, in a child process.
2. `build_transaction` pins images, encrypts secrets, and runs admission and the tenancy checks. It runs again
   whenever the state has changed in the meantime, so it must be safe to repeat.
3. `apply` commits the transaction.
4. `_import_certificates` and `_retry_parked_tasks` act on the cluster. They follow the commit, so a plan or a refused
   deploy never reaches them.
5. `_collect_warnings` reports problems that do not prevent the deploy.

The steps whose cost grows with the stack run in a thread, on a copy of the state.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Self, TypeVar

import structlog
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.authorization import catch_up_with_leader
from swarmlet.api.schema.stacks import DeployReply, DeployRequest
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.api.service_views import describe_closed_ports, describe_nodes_pinned_by_volumes
from swarmlet.api.transactions import commit_change, new_salt, preview_change
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.errors import SwarmletError
from swarmlet.features.images.pinning import ImagePinner
from swarmlet.features.ingress.certificates.imports import CertificateImporter, ValidatedCertificate
from swarmlet.features.secrets.changes import SecretWrites, encrypt_stack_files
from swarmlet.features.stacks.deploy.bundles import BundleWrites
from swarmlet.features.stacks.deploy.compose_files import add_source_locations, collect_files, parse_files
from swarmlet.features.stacks.deploy.distance_warnings import forecast_distance_warnings
from swarmlet.features.stacks.deploy.edits import Origin, complete_edit, find_redeclared, load_mounted_values
from swarmlet.features.stacks.deploy.release import (
    describe_release,
    find_revision_after,
    isolate_if_clone,
    require_credential,
    warn_about_missing_snapshots,
    warn_about_replaced_edit,
)
from swarmlet.features.stacks.deploy.volume_changes import describe_volume_changes
from swarmlet.features.volumes.protection.records import build_restore_release
from swarmlet.model.access import Principal
from swarmlet.model.databases import identify_image
from swarmlet.model.ids import RevisionHash, ServiceId, StackName
from swarmlet.model.objects import SERVICES, Task
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.routing.ingress_routes import build_ingress_rules, find_middleware_conflicts
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.admission import AdmissionContext, AdmissionError
from swarmlet.workloads.admission.policies import notices
from swarmlet.workloads.admission.policies.vulnerabilities import vulnerability_warnings
from swarmlet.workloads.admission.ports import find_http_port_owner
from swarmlet.workloads.admission.tenancy import check_certificate_hosts, check_tenant_isolation
from swarmlet.workloads.admission.volume_warnings import volume_warnings
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.revisions import SnapshotChoice
from swarmlet.workloads.encryption.state_keys import current_state_key
from swarmlet.workloads.encryption.templates import encrypt_templates, ensure_state_key
from swarmlet.workloads.encryption.variables import decrypt_variables

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.features.stacks.deploy.parser_process import UntrustedFiles

T = TypeVar("T")
_THREAD = ThreadPoolExecutor(1, "deploy")
"""All deploys share one thread, so that no number of them can occupy the threads that the leader needs."""

log = structlog.get_logger()


class Deployment:
    """One request to deploy a stack. `load`, `preview` and `apply` raise `AdmissionError`."""

    def __init__(
        self,
        agent: AgentContext,
        principal: Principal,
        parsed: "ParsedStack",
        secrets: Mapping[str, SecretEnvelope],
        certificates: Sequence[ValidatedCertificate],
        files: "UntrustedFiles | None" = None,
        request: DeployRequest | None = None,
        kept: Collection[str] = (),
    ) -> None:
        """`files` and `request` are None for a stack that is restored from a backup.

        `kept` has the ids of the secrets and configs whose present values an edit keeps.
        """
        self.parsed, self._files, self._request = parsed, files, request
        self._agent, self._principal = agent, principal
        self._secrets, self._certificates, self._kept = secrets, certificates, kept
        self._stack, self._salt = StackName(parsed.spec.name), new_salt()
        self.images = ImagePinner(agent, principal, self._stack, pulls=request is not None and request.pulls)
        self._revisions: dict[ServiceId, RevisionHash] = {}
        """Each service's revision according to the transaction that was built last."""
        self._stack_revision, self._awaits_snapshot = 0, False
        self._volume_warnings: list[str] = []
        self.protection_warnings: list[str] = []
        self.bundles: BundleWrites
        """The relative paths according to the transaction that was built last."""
        self.saved_bundles: Mapping[str, SecretEnvelope] = {}
        """For a restore: the indexes of the stack's bundles, by name."""
        self._before: ClusterSnapshot | None = None
        """The cluster that this transaction applies to, if the deploy may concern volumes."""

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
        await catch_up_with_leader(agent)  # a variable may just have been set through another node
        origins, kept = dict[str, Origin](), dict[str, SecretEnvelope]()
        if request.edits:
            edited = (agent.consensus.replica.state.copy(), agent.vault, stack)
            request, origins = await asyncio.wrap_future(_THREAD.submit(complete_edit, *edited, request))
            kept = await asyncio.wrap_future(_THREAD.submit(load_mounted_values, *edited, origins))
        stored = decrypt_variables(agent.consensus.replica.state, agent.vault, stack)
        filled = request.model_copy(update={"variables": stored | request.variables})
        # The revision's source omits stored values, whether or not the client has sent them.
        request = request.model_copy(update={"variables": dict(sorted(request.variables.items() - stored.items()))})
        proxy = find_http_port_owner(agent.consensus.replica.state, agent.admission_context(), ignored_stack=stack)
        files = await collect_files(principal.name, stack, filled, {**kept, **secrets}, proxy)
        parsed, certificates = await parse_files(files)
        if redeclared := find_redeclared(origins, parsed):
            kept = {id_: envelope for id_, envelope in kept.items() if id_ not in redeclared}
            files = await collect_files(principal.name, stack, filled, {**kept, **secrets}, proxy)
            parsed, certificates = await parse_files(files)
        if stack in agent.consensus.replica.state.clones:
            certificates = ()  # they are for the parent's hosts
        return cls(agent, principal, parsed, {**kept, **secrets}, certificates, files, request, kept.keys())

    async def preview(self) -> Transaction:
        """Return the transaction that `apply` would commit, without changing anything."""
        return await preview_change(self._agent, partial(self.build_transaction, is_dry_run=True))

    async def apply(self, on_submit: Callable[[Transaction], None]) -> DeployReply:
        """Deploy the stack. `on_submit` is called before each attempt to commit."""
        build = partial(self.build_transaction, is_dry_run=False)
        revision, transaction = await commit_change(self._agent, build, on_submit)
        if self.bundles.missing:
            return DeployReply(revision=revision, changed=[], missing_bundles=self.bundles.missing)
        volumes = await self._run_in_thread(partial(self._describe_volumes, transaction))
        imported = await self._import_certificates()
        await self._retry_parked_tasks()
        distant = await forecast_distance_warnings(self._agent.take_snapshot(), self._stack)
        keys = (operation.key for operation in transaction.operations)
        changed = [key.removeprefix(SERVICES) for key in keys if key.startswith(SERVICES)]
        return DeployReply.from_sources(
            self.parsed,
            revision=revision,
            changed=changed,
            removed=[service for service in changed if service.partition(".")[2] not in self.parsed.services],
            warnings=[*await self._run_in_thread(self._collect_warnings), *distant],
            revisions=self._revisions,
            stack_revision=self._stack_revision,
            awaits_snapshot=self._awaits_snapshot,
            images={},
            imported=imported,
            volumes=volumes,
            sent_paths=self.bundles.sent,
            missing_bundles={},
        )

    async def _run_in_thread(self, step: Callable[[ClusterSnapshot], T]) -> T:
        snapshot = self._agent.take_snapshot()
        snapshot = replace(snapshot, state=snapshot.state.copy())  # the live state keeps changing
        return await asyncio.wrap_future(_THREAD.submit(step, snapshot))

    async def build_transaction(self, _state: ClusterState, *, is_dry_run: bool) -> Transaction:
        """Return the deploy's transaction. It is empty if `bundles` has some that must be uploaded first."""
        agent, images = self._agent, self.images
        try:
            spec = await images.pin_stack(
                self.parsed.spec, is_dry_run=is_dry_run, digests=self._request.digests if self._request else {}
            )
            context = replace(agent.admission_context(), unverified=images.unverified, unbuilt=images.unbuilt)
            key = None if is_dry_run else current_state_key(agent.consensus.replica.state, agent.vault)
            transaction = await self._run_in_thread(partial(self._build_deploy, spec, key, context))
            if key is None and not is_dry_run:
                # The first key is a commit, which neither a dry run nor a refused deploy may cause.
                key = await ensure_state_key(agent.consensus, agent.vault)
                transaction = await self._run_in_thread(partial(self._build_deploy, spec, key, context))
        except AdmissionError as refused:
            if self._files is None:
                raise
            raise await add_source_locations(refused, self._files) from refused
        if self.bundles.missing and not is_dry_run:
            return Transaction((), ())
        return transaction

    def _build_deploy(
        self, spec: StackSpec, key: StateKey | None, context: AdmissionContext, snapshot: ClusterSnapshot
    ) -> Transaction:
        state = snapshot.state
        spec, own_secrets, clone_warnings = isolate_if_clone(state, self._agent.vault, spec)
        rotated = load_mounted_values(state, self._agent.vault, self._stack, self._kept)  # possibly since `load`
        spec, secret_writes = self._encrypt_secrets(state, spec, key, {**self._secrets, **rotated, **own_secrets})
        release = describe_release(
            state, snapshot.observed, self._agent.vault, key, self._principal.name, self._request, self.parsed
        )
        transaction = self.images.protect(state, spec, self._admit(state, spec, context, release), self.bundles.uploads)
        revision = find_revision_after(state, self._stack, transaction)
        self._stack_revision, self._awaits_snapshot = revision.number, bool(revision.pending)
        self._revisions = stacks.revisions_after_deploy(state, self._stack, transaction)
        self._volume_warnings = volume_warnings(state, self._stack, transaction)
        self.protection_warnings = [*clone_warnings, *self._find_protection_warnings(snapshot, transaction)]
        if release.snapshots is SnapshotChoice.AUTO:
            self.protection_warnings += warn_about_missing_snapshots(state, revision)
        if self._request is not None and not self._request.edits:
            self.protection_warnings += warn_about_replaced_edit(state, revision)
        if state.volumes or any(service.template.mounts for service in spec.services.values()):
            self._before = snapshot
        return secret_writes.merge_into(transaction.merge(self._build_restore_changes(state)))

    def _find_protection_warnings(self, snapshot: ClusterSnapshot, deploy: Transaction) -> list[str]:
        services = self.parsed.services
        if not any(spec.volume_options or identify_image(spec.template.image) for spec in services.values()):
            return []
        from swarmlet.features.volumes.protection.warnings import find_protection_warnings

        after = replace(snapshot.reconcile_input, state=snapshot.state.after(deploy))
        return find_protection_warnings(snapshot.state, after, self._stack, services)

    def _build_restore_changes(self, state: ClusterState) -> Transaction:
        release = build_restore_release(state, self._stack)
        if release.operations:
            self._volume_warnings.append("the stack's restore has failed: some volumes start with UNRESTORED data")
        return release

    def _encrypt_secrets(
        self, state: ClusterState, spec: StackSpec, key: StateKey | None, secrets: Mapping[str, SecretEnvelope]
    ) -> tuple[StackSpec, SecretWrites]:
        """Return the spec with its private values encrypted, and the writes that store its secrets."""
        agent = self._agent
        writes = SecretWrites(state, agent.vault, agent.clocks.now())
        self.bundles = BundleWrites(state, agent.vault, writes, self.parsed)
        for name, envelope in self.saved_bundles.items():
            self.bundles.add_saved(name, envelope)
        spec = self.bundles.add_references(spec)
        return encrypt_templates(state, agent.vault, key, encrypt_stack_files(state, writes, spec, secrets)), writes

    def _admit(
        self, state: ClusterState, spec: StackSpec, context: AdmissionContext, release: stacks.Release
    ) -> Transaction:
        """Check the spec against the cluster's policies and the caller's permissions."""
        hosts = [name for certificate in self._certificates for name in certificate.chain.names]
        starts = self._request is None or self._request.starts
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
        tasks = (task.value for service in services for task in snapshot.state.tasks_of(service))
        parked = [task for task in tasks if (status := snapshot.task_status(task)) is not None and status.parked]
        await asyncio.gather(*map(self._retry_task, parked))

    async def _retry_task(self, task: Task) -> None:
        try:
            await self._agent.get(TaskRpc).retry(task)
        except SwarmletError as error:  # the task's node retries on its own later
            log.info("task_not_retried", task=task.id, reason=str(error))

    def _describe_volumes(self, transaction: Transaction, after: ClusterSnapshot) -> list[VolumePlanView]:
        if self._before is None:
            return []
        services = {*self._revisions, *stacks.services_of_stack(self._before.state, self._stack)}
        return describe_volume_changes(self._before, after.state, transaction, services)

    def _collect_warnings(self, snapshot: ClusterSnapshot) -> list[str]:
        stack = self._stack
        warnings = [
            *self._volume_warnings,
            *self.protection_warnings,
            *self.bundles.warnings,
            *self.images.warnings,
            *map(str, self.parsed.warnings),
        ]
        for id_, stored in stacks.services_of_stack(snapshot.state, stack).items():
            service = stored.value
            problems = (
                *describe_closed_ports(snapshot.observed, service, snapshot.http_ports),
                describe_nodes_pinned_by_volumes(snapshot, service),
            )
            warnings += [f"{id_}: {problem}" for problem in problems if problem]
        warnings += _describe_middleware_conflicts(snapshot.state, stack)
        warnings += vulnerability_warnings(snapshot.state, stack, snapshot.now)
        warnings += notices.expiring_exception_warnings(snapshot.state, stack, snapshot.now)
        return warnings


def _describe_middleware_conflicts(state: ClusterState, stack: StackName) -> list[str]:
    """Describe the stack's routes that deny all requests because of shared middlewares."""
    shared = dict(chain.from_iterable(stored.value.spec.middlewares.items() for stored in state.services.values()))
    own = stacks.services_of_stack(state, stack)
    rules = ((id_, rule) for id_, stored in own.items() for rule in build_ingress_rules(id_, stored.value.spec))
    return [str(conflict) for conflict in find_middleware_conflicts(rules, shared)]
