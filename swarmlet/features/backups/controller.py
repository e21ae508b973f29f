"""The leader's side of backups: it schedules them, serves the workers, deploys tests and saves the cluster state."""

from base64 import b64encode
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import NamedTuple

import swarmlet
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.duty import StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.recovery.backup_file import BackupHeader, encode_backup
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import (
    find_state_nodes,
    list_set_ids,
    records_of,
    repositories_of,
)
from swarmlet.features.backups.calls import (
    CONVERSION_RPC,
    GRANT_RPC,
    ConversionGrant,
    Database,
    Grant,
    GrantRequest,
    PasswordRequest,
)
from swarmlet.features.backups.core.access import (
    STATE_PATH,
    find_assigned_conversion,
    find_assigned_restore,
    find_assigned_run,
)
from swarmlet.features.backups.core.automatic import wants_default_repository
from swarmlet.features.backups.core.methods import BackupFailed, policy_of, recall_writers, require_writer
from swarmlet.features.backups.core.requests import require_repository
from swarmlet.features.backups.core.restore_tests import build_test_result, select_next_test
from swarmlet.features.backups.core.results import RunResult, build_result
from swarmlet.features.backups.core.saved_states import find_save_time, has_unnoticed_changes, summarize_changes
from swarmlet.features.backups.core.scheduler import plan_backups
from swarmlet.features.backups.disk_share import SpaceSurvey
from swarmlet.features.backups.keys import build_repository, decrypt_access, new_password
from swarmlet.features.backups.repositories import (
    derive_access,
    open_repository,
    open_volume_repository,
    save_images,
    save_state,
)
from swarmlet.features.backups.restore_test_clone import build_test_clone
from swarmlet.features.images.backup import find_lacking_image, select_files
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.volumes.core.requests import require_volume
from swarmlet.model.backups import (
    DEFAULT_REPOSITORY,
    ERROR_CHARACTERS_MAX,
    NODES_URL,
    Backup,
    BackupPolicy,
    BackupRepository,
    BackupRun,
    RepositoryAccess,
    VolumeBackups,
)
from swarmlet.model.encrypted_fields import decrypt_texts, list_encrypted_texts
from swarmlet.model.ids import NodeId, StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.secrets import SECRET_VALUES, SECRETS
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned
from swarmlet.model.volumes import Volume
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services.upgraded_data import find_applied_spec
from swarmlet.workloads.controllers.stacks.commands import apply_deployment
from swarmlet.workloads.controllers.stacks.deployments import find_blocking_deployment
from swarmlet.workloads.controllers.volumes.data_nodes import is_available
from swarmlet.workloads.encryption.templates import decrypt_spec, decrypt_text, ensure_state_key

VOLUME_NAME_CHARS_MAX = 256
"""The volume name in a node's request is cut to this length, since it is written to the audit log."""


class SavedState(NamedTuple):
    """A cluster state that is about to be stored in a repository."""

    stacks: list[StackName]
    set_ids: set[str]
    """The sets of backups that the repository holds."""
    encode: Callable[[], Iterable[bytes]]


class BackupController:
    """Serves the backup RPCs of worker nodes, and implements the leader's periodic backup tasks."""

    def __init__(
        self,
        cluster: str,
        node_name: str,
        consensus: Consensus,
        membership: Memberlist,
        clocks: VoterClocks,
        network: PeerNetwork,
        outbound: OutboundRules,
        vault: Vault,
        audit: AuditLog,
        images: Distributor,
    ) -> None:
        self._cluster = cluster
        self._node_name = node_name
        self._consensus = consensus
        self._membership = membership
        self._network = network
        self._vault = vault
        self._audit = audit
        self._images = images
        self._clocks = clocks
        self._outbound = outbound
        self._survey = SpaceSurvey(network)

    async def grant(self, caller: NodeId, request: GrantRequest) -> Grant:
        """Give a node a volume's credentials, if the committed state assigns it a backup or restore of that volume."""
        await self._consensus.read_barrier()
        state = self._state
        volume_name = request.volume[:VOLUME_NAME_CHARS_MAX]
        record, run_or_backup = self._require_assignment(caller, volume_name)
        access = decrypt_access(state, self._vault, require_repository(state, run_or_backup.repository).value)
        database = (
            self._decrypt_database(require_volume(state, volume_name), record) if run_or_backup.method.is_dump else None
        )
        return Grant(access=await derive_access(access, record), database=database)

    async def find_password(self, caller: NodeId, request: PasswordRequest) -> RepositoryAccess:
        """Give an assigned node the credentials that open a volume's repository, which an earlier version has made.

        Such a password protects the main one less, so a node's word that it is needed is not enough.
        """
        await self._consensus.read_barrier()
        record, run_or_backup = self._require_assignment(caller, request.volume[:VOLUME_NAME_CHARS_MAX])
        name = run_or_backup.repository
        nodes = run_or_backup.copies if isinstance(run_or_backup, Backup) else run_or_backup.repository_nodes
        if request.node not in nodes:
            raise BackupFailed("that node has no part in this backup or restore")
        access = decrypt_access(self._state, self._vault, require_repository(self._state, name).value)
        async with open_volume_repository(self._network, self._outbound, access, record, name, request.node) as restic:
            await restic.list_snapshots()
            return access.model_copy(update={"password": restic.environment["RESTIC_PASSWORD"]})

    def _require_assignment(self, caller: NodeId, volume_name: str) -> tuple[VolumeBackups, BackupRun | Backup]:
        """Return a backup record with the run that a node must carry out, or the backup that it must restore.

        The record is that of the source volume. In a restore, `volume_name` is the destination, which may be another.
        """
        state = self._state
        stored = records_of(state).get(volume_name)
        run = find_assigned_run(stored.value, caller) if stored else None
        assignment = (stored.value, run) if stored and run else find_assigned_restore(state, volume_name, caller)
        self._audit.record(self._name_caller(caller), GRANT_RPC.name, volume_name, "read" if assignment else "denied")
        if assignment is None:
            raise BackupFailed("this node has no backup or restore of that volume")
        return assignment

    async def grant_conversion(self, caller: NodeId, request: GrantRequest) -> ConversionGrant:
        """Give a node both releases of a database service, if the committed state has it convert that volume."""
        await self._consensus.read_barrier()
        state = self._state
        volume_name = request.volume[:VOLUME_NAME_CHARS_MAX]
        conversion = find_assigned_conversion(state, volume_name, caller)
        self._audit.record(
            self._name_caller(caller), CONVERSION_RPC.name, volume_name, "read" if conversion else "denied"
        )
        if conversion is None:
            raise BackupFailed("this node has no conversion of that volume")
        service = state.services[service_id(require_volume(state, volume_name).stack, conversion.service)].value

        def describe(spec: ServiceSpec, target: str) -> Database:
            template = self._decrypt_template(state, service, spec)
            return Database(service=service.id, template=template, target=target, policy=BackupPolicy())

        old = describe(find_applied_spec(state, service), conversion.old.target)
        return ConversionGrant(conversion=conversion, old=old, new=describe(service.spec, conversion.new.target))

    async def record_result(self, caller: NodeId, result: RunResult) -> None:
        """Commit the result of the calling node's backup run. The node resends the result until it sees the run end."""
        if transaction := build_result(self._state, caller, result, self._clocks.now()):
            await self._consensus.submit(transaction)

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    def _name_caller(self, caller: NodeId) -> str:
        identity = self._state.identities.get(caller)
        return f"node:{identity.value.name if identity else caller}"

    def _inputs(self) -> ReconcileInput:
        voters = frozenset(self._consensus.raft.membership.voters)
        observed = self._membership.observed()
        jumped_at = self._clocks.clock_jumped_at
        return ReconcileInput(self._state, observed, self._clocks.now(), voters=voters, clock_jumped_at=jumped_at)

    def _decrypt_database(self, volume: Volume, record: VolumeBackups) -> Database:
        """Return the decrypted service, secrets and hooks that a node needs to dump or load a database volume.

        Args:
            volume: The volume that the node works on: the source of a backup, or the destination of a restore.
            record: The backup record of the source volume, whose data is in the dump. It names a volume other than
                `volume` only in a restore under a new name or into a copy of the stack.
        """
        state = self._state
        vault = self._vault
        # The restore of a whole stack loads the dump with the database that will run on it, and not the present one.
        restore = find_blocking_deployment(state, volume.stack)
        if restore is not None and restore.is_restore and volume.operation in restore.operations:
            state = apply_deployment(state, restore)
        # A restore into a new volume carries the backup policy of the source volume, which has the load command.
        operation = self._state.operation_of(volume)
        policies = operation.restore_from.policies if operation and operation.restore_from else {}
        encrypted_policy = policies.get(volume.name) or policy_of(volume)
        policy = decrypt_texts(encrypted_policy, volume.stack, partial(decrypt_text, state, vault))
        if list_encrypted_texts(policy):  # some texts are still encrypted
            raise BackupFailed(f"the hooks of volume {volume.name} cannot be decrypted: deploy its stack again")

        # Find the database service through the volume that it mounts:
        # - Within the source's stack, that is the source volume. The destination may be new, and have no service.
        # - In a copy of the stack, that is the destination volume, which the copy's own service mounts.
        service_volume = require_volume(state, record.name) if volume.stack == record.stack else volume
        state = recall_writers(state, service_volume)
        service, mount_path = require_writer(state, service_volume, policy)
        template = self._decrypt_template(state, service, service.spec)
        return Database(service=service.id, template=template, target=mount_path, policy=policy)

    def _decrypt_template(self, state: ClusterState, service: Service, spec: ServiceSpec) -> TaskTemplate:
        """Return the template of one of a service's specs, with the secrets and configs for a temporary container."""
        vault = self._vault
        template = decrypt_spec(state, vault, service.id, spec).template
        files = []
        for file in template.files:
            value = state.tables[SECRET_VALUES].objects.get(file.value)
            secret = state.tables[SECRETS].objects.get(file.secret_id)
            if value is None or secret is None or not secret.value.is_mountable_by(service.stack):
                raise BackupFailed(f"the {file.kind} {file.source} was removed, or the stack's access was revoked")
            content = b64encode(vault.load_envelope(state, value.value).decrypt()).decode()
            files.append(file.model_copy(update={"content_base64": content}))
        return template.model_copy(update={"files": tuple(files)})

    async def schedule(self) -> StepResult:
        """Start the backup runs that are due, and advance the runs, restores and test restores in progress."""
        state = self._state
        if wants_default_repository(state):
            access = RepositoryAccess(url=NODES_URL, password=new_password())
            creation = await build_repository(state, self._vault, DEFAULT_REPOSITORY, access, is_automatic=True)
            return StepResult([creation])
        inputs = self._inputs()
        plan = plan_backups(inputs)
        if plan.needs_spaces:
            # Plan on the same state, since a newer one may have deleted backups that the measurements still count.
            plan = plan_backups(inputs, await self._survey.measure(inputs))
        return StepResult(plan.transactions, plan.wake_at, faults=plan.faults)

    async def start_test(self, term: Term) -> StepResult:
        """Deploy the copy of a stack for the next test restore."""
        if select_next_test(self._inputs()) is None:
            return StepResult()
        key = await ensure_state_key(self._consensus, self._vault)
        # Read the state again, since it may have changed while waiting for the key.
        inputs = self._inputs()
        if stored := select_next_test(inputs):
            try:
                await term.submit(build_test_clone(inputs, self._vault, key, stored))
            except SwarmletError as error:
                # If the copy was deployed despite the error, this failure result is rejected as a conflict.
                return StepResult([build_test_result(inputs, stored, str(error))])
        return StepResult()

    async def save_states(self, term: Term) -> StepResult:
        """Save the cluster state in each repository where that is due, and record which ones lack changes."""
        transactions = []
        wake_at = inf
        for stored in list(repositories_of(self._state).values()):
            now = term.now()
            save_at = find_save_time(self._state, stored.value, now)
            if save_at <= now:
                await self._save_and_record(term, stored)
                continue
            wake_at = min(wake_at, save_at)
            if has_unnoticed_changes(self._state, stored.value):
                transactions.append(stored.build_update(state_changed_at=now))
        return StepResult(transactions, wake_at)

    async def _save_and_record(self, term: Term, stored: Versioned[BackupRepository]) -> None:
        """Try to save the cluster state in a repository, and commit the outcome."""
        repository = stored.value
        started_at = term.now()
        changes = summarize_changes(self._state)  # later changes are noticed in the next round
        failure_fields = dict[str, object]()
        try:
            await self._save_state(repository)
        except SwarmletError as error:
            failure_fields["state_failed_at"] = term.now()
            # The retry shows whether there is another cause than the reboot.
            if not (repository.is_on_nodes and self._state.is_any_node_rebooting):
                failure_fields["state_error"] = str(error)[:ERROR_CHARACTERS_MAX]

        current = repositories_of(self._state).get(repository.name)
        if current is None:
            return
        if failure_fields and current.value.access != repository.access:
            return  # the repository's settings changed during the attempt, so the failure is obsolete
        # A new backup changes the repository's record. If that happened during the save, the state is outdated again.
        outdated_at = 0.0 if current.revision == stored.revision else started_at  # 0 means up to date
        success_fields = {
            "state_outdated_at": outdated_at,
            "state_changed_at": 0.0,
            "saved_changes": changes,
            "state_error": "",
            "state_saved_at": term.now(),
        }
        outcome_fields = failure_fields or success_fields  # `failure_fields` is empty if the save has succeeded
        await term.commit(current.build_update(**outcome_fields))

    async def _save_state(self, repository: BackupRepository) -> None:
        """Store a backup of the cluster state and its image files in a repository. Raises `BackupFailed`."""
        consensus = self._consensus
        state = self._state
        if consensus.machine.is_diverged or not self._vault.is_ready(state):
            raise BackupFailed("the leader's state or keys are not complete")

        access = decrypt_access(state, self._vault, repository)
        store_view = consensus.store.view()
        stacks = sorted(stack for stack in state.stacks if not state.is_copy(stack))
        header = BackupHeader(
            cluster=self._cluster,
            node=self._node_name,
            revision=store_view.revision,
            index=consensus.applied_index,
            term=consensus.raft.term,
            taken_at=self._clocks.now(),
            version=swarmlet.__version__,
            data_keys=self._vault.export_data_keys(state),
        )

        inputs = self._inputs()
        set_ids = list_set_ids(state, repository.name)
        level = state.active_feature_level
        saved = SavedState(stacks, set_ids, lambda: encode_backup(header, store_view.snapshot_chunks(), level))
        if nodes := find_state_nodes(inputs, repository):
            failures = [await self._try_to_store_state(repository.name, access, node, state, saved) for node in nodes]
            failure = max(failures)  # any that is not empty
        elif set_ids:
            failure = "no node that stores its backups is available"
        else:
            failure = await self._store_state_on_voters(inputs, repository.name, access, saved)
        if failure:
            raise BackupFailed(failure)

    async def _store_state_on_voters(
        self, inputs: ReconcileInput, repository: str, access: RepositoryAccess, saved: SavedState
    ) -> str:
        """Store a state in a repository on nodes that has no volume's backups. Return why no voter has all of it."""
        failures = []
        for voter in sorted(inputs.voters):
            if is_available(inputs, voter):
                failures.append(await self._try_to_store_state(repository, access, voter, inputs.state, saved))
        # One success is enough, since a directory need not exist on every voter.
        return min(failures, default="no voter is available")

    async def _try_to_store_state(
        self, repository: str, access: RepositoryAccess, node: NodeId, state: ClusterState, saved: SavedState
    ) -> str:
        """Store a state on one node and return any error, so that the other nodes still get theirs."""
        try:
            return await self._store_state(repository, access, node, state, saved)
        except SwarmletError as error:
            return str(error)

    async def _store_state(
        self, repository: str, access: RepositoryAccess, node: NodeId, state: ClusterState, saved: SavedState
    ) -> str:
        """Store a state and its image files in one restic repository. Return why images are lacking, if any are."""
        image_files = select_files(state)
        failure = ""
        async with open_repository(self._network, self._outbound, repository, access, STATE_PATH, node) as restic:
            images_id = ""
            missing_digests = list[str]()
            try:
                if image_files:
                    images_id, missing_digests = await save_images(restic, self._cluster, self._images, image_files)
            except SwarmletError as error:
                # Save the state even without the images, since restoring the volumes depends on it.
                failure = f"it lacks the images: {error}"
            if missing_digests and (image := find_lacking_image(self._state, missing_digests)):
                failure = f"it lacks {image}, since no node had all its files ('swarmlet image ls' shows them)"
            await save_state(restic, self._cluster, saved.stacks, saved.set_ids, saved.encode(), images_id)
        return failure
