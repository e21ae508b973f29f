"""Deploy the isolated copy of a stack (`workloads.stack_isolation`), together with the restores that fill its volumes.

Both are one transaction, so that no task of the copy can start on an empty volume in place of a restored one.
"""

import secrets
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backups.core.methods import BackupFailed, find_writers, policy_of
from swarmlet.features.backups.core.requests import check_readable, refuse
from swarmlet.features.secrets.changes import SecretWrites
from swarmlet.features.volumes.core.cluster import find_refusals, is_available, may_hold_data
from swarmlet.features.volumes.core.operations import start_operation
from swarmlet.features.volumes.core.requests import choose_node, new_volume
from swarmlet.features.volumes.protection.records import find_set, record_of
from swarmlet.model.backups import Backup, RestoreTestMode, RestoreTestRun, RestoreTestStep
from swarmlet.model.clones import Clone
from swarmlet.model.encrypted_fields import convert_sensitive_texts, decrypt_texts
from swarmlet.model.ids import NO_NODE, NodeId, StackName, is_test_copy, service_id
from swarmlet.model.secrets import SECRET_VALUES, Secret, SecretKind, StateKey
from swarmlet.model.service.placement import PRIORITY_MAX
from swarmlet.model.service.rollout import FailureAction, UpdatePolicy
from swarmlet.model.spec import MountKind, ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.model.volume_claims import PlacementGroup, Replica, VolumeUsage
from swarmlet.model.volumes import OperationKind, RestoreSource, RestoreSourceKind, Volume, VolumeClass
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import ANONYMOUS_RELEASE, Release, build_deploy, services_of_stack
from swarmlet.workloads.encryption.clones import decrypt_restrictions
from swarmlet.workloads.encryption.templates import decrypt_spec, decrypt_text, encrypt_templates, encrypt_text
from swarmlet.workloads.stack_isolation import CopiedVolume, Isolation, check_names_are_free, select_services


class SourceCluster(NamedTuple):
    """A cluster state, live or from a repository, and the keys to its secrets."""

    state: ClusterState
    vault: Vault

    def load_envelope(self, value: str) -> SecretEnvelope:
        """Return the value of a secret, config or bundle by its id."""
        if (stored := self.state.tables[SECRET_VALUES].objects.get(value)) is None:
            raise BackupFailed("a secret or config of the stack was removed")
        return self.vault.load_envelope(self.state, stored.value)

    def build_isolation(self, request: "CopyRequest") -> Isolation:
        """Return the mapping from the decrypted services of a stack to its copy."""
        clone = request.clone and decrypt_restrictions(self.state, self.vault, request.clone)
        return Isolation(self.state, request.stack, request.name, request.replicas, clone)

    def decrypt_services(
        self, stack: StackName, specs: Mapping[str, ServiceSpec] | None = None
    ) -> dict[str, ServiceSpec]:
        """Return a stack's services by name, or the given stored specs, with their private fields decrypted."""
        if not specs:
            services = services_of_stack(self.state, stack).values()
            specs = {stored.value.spec.name: stored.value.spec for stored in services}
        decrypted = {}
        for name, spec in specs.items():
            decrypted[name] = decrypt_spec(self.state, self.vault, service_id(stack, name), spec)
        return decrypted


class SnapshotSource(NamedTuple):
    """A snapshot that fills a volume of a copy, on the node that has it or will take it."""

    node: NodeId
    name: str


class CopyRequest(NamedTuple):
    """What to copy, and under which name."""

    stack: StackName
    name: StackName
    backups: Mapping[str, Backup]
    """By the name of the original volume. Volumes with neither a backup nor a snapshot start empty."""
    services: Collection[str] | None = None
    """None copies all."""
    replicas: Collection[Replica] = ()
    starts: bool = True
    snapshots: Mapping[str, SnapshotSource] = {}
    specs: Mapping[str, ServiceSpec] | None = None
    """The stored specs to copy, if not the present ones."""
    clone: Clone | None = None
    release: Release = ANONYMOUS_RELEASE


class StackCopier:
    """Builds the transactions that deploy copies. Its methods raise `AdmissionError` or `BackupFailed`."""

    def __init__(self, inputs: ReconcileInput, vault: Vault, key: StateKey | None, context: AdmissionContext) -> None:
        """Without a key (dry run), private fields stay plaintext."""
        self._inputs = inputs
        self._vault = vault
        self._key = key
        self._context = context

    def build_test(self, stored: Versioned[RestoreTestRun]) -> Transaction:
        """Begin a test restore, with the services that its stack has now."""
        state = self._inputs.state
        test = stored.value
        tested = find_set(state, test.stack, test.set_id)
        if not tested:
            raise BackupFailed("the backup was removed")
        for backup in tested.values():
            if backup.warning and not backup.size_bytes:
                raise BackupFailed(backup.warning)

        writers = {}
        for name in tested:
            if name in state.volumes:
                for writer in find_writers(state, state.volumes[name].value):
                    writers[writer.service.id] = writer.service
        servers = []
        for service in writers.values():
            if service.stack == test.stack and service.spec.job is None:
                servers.append(service)
        started = []
        if test.mode is RestoreTestMode.START:
            started = [service for service in servers if service.spec.replicas and not service.is_stopped]
        # A dump needs its service to load it, even if the test starts none.
        loaders = servers if any(backup.method.is_dump for backup in tested.values()) else []
        services = select_services(state, test.stack, [service.id for service in started or loaders])

        replicas = VolumeUsage(state).group_of(volumes=tested).replicas
        backups = dict(find_newest_backups(state, test.stack)) if started else {}
        backups.update(tested)
        request = CopyRequest(test.stack, test.name, backups, services, replicas, starts=bool(started))
        copy = self.build_copy(SourceCluster(state, self._vault), request, required=tested)
        ids = tuple(service_id(test.name, service.spec.name) for service in started)
        return copy.merge(
            stored.build_update(step=RestoreTestStep.RESTORING, step_since=self._inputs.now, services=ids)
        )

    def build_copy(self, source: SourceCluster, request: CopyRequest, required: Collection[str] = ()) -> Transaction:
        """Deploy a copy. The backups of the `required` volumes are restored even if no service of it mounts them."""
        state = self._inputs.state
        name = request.name
        if name in state.stacks or any(stored.value.stack == name for stored in state.volumes.values()):
            raise refuse(name, f"stack {name} or its volumes exist: choose another name, or remove them")

        isolation = source.build_isolation(request)
        specs = source.decrypt_services(request.stack, request.specs)
        selected_names = specs if request.services is None else request.services
        copies = isolation.isolate({service: specs[service] for service in selected_names})
        check_names_are_free(state, name, copies)

        mapping = {volume: CopiedVolume(isolation.names.rename(volume)) for volume in required}
        filled = {*request.backups, *request.snapshots}
        for volume, copy in isolation.map_volumes(specs, copies):
            if volume in filled:
                mapping[volume] = copy

        deploy = self._build_deploy(source, request, copies) if copies else Transaction((), ())
        limited = set[str]()
        for spec in copies.values():
            limited.update(spec.volume_options)
        restores = merge_all(self._build_restores(source, request, mapping, limited, deploy))
        return replace(deploy.merge(restores), reason=f"restore a copy of stack {request.stack} as {name}")

    def build_update(self, source: SourceCluster, request: CopyRequest) -> Transaction:
        """Deploy other services to an existing copy. A failed rollout pauses, so that its cause can be examined."""
        isolation = source.build_isolation(request)
        pausing = {"update": UpdatePolicy(failure_action=FailureAction.PAUSE)}
        copies = {}
        for name, spec in isolation.isolate(source.decrypt_services(request.stack)).items():
            copies[name] = spec.model_copy(update={"rollout": spec.rollout.model_copy(update=pausing)})
        check_names_are_free(self._inputs.state, request.name, copies)
        return self._build_deploy(source, request, copies)

    def _build_deploy(
        self, source: SourceCluster, request: CopyRequest, copies: Mapping[str, ServiceSpec]
    ) -> Transaction:
        state = self._inputs.state
        now = self._inputs.now
        writes = SecretWrites(state, self._vault, now)
        services = {}

        def store(kind: SecretKind, name: str, value: str) -> str:
            return value and writes.set(Secret(kind=kind, name=name), source.load_envelope(value))

        for name, spec in copies.items():
            files = []
            for file in spec.template.files:
                files.append(file.with_secret_reference(file.source, store(file.kind, file.source, file.value)))
            mounts = []
            for mount in spec.template.mounts:
                seed_value = store(SecretKind.CONFIG, mount.seed, mount.seed_value)
                mounts.append(mount.model_copy(update={"seed_value": seed_value}))
            # Production may preempt a test or a clone, and never the other way round.
            priority = -PRIORITY_MAX if self._context.is_copy else 0
            services[name] = spec.with_files(files).with_mounts(mounts).model_copy(update={"priority": priority})

        stack = encrypt_templates(state, self._vault, self._key, StackSpec(name=request.name, services=services))
        salt = secrets.token_hex()
        return writes.merge_into(build_deploy(state, stack, now, self._context, salt, request.starts, request.release))

    def _build_restores(
        self,
        source: SourceCluster,
        request: CopyRequest,
        mapping: Mapping[str, CopiedVolume],
        limited: Collection[str],
        deploy: Transaction,
    ) -> Iterator[Transaction]:
        """Yield one operation for each placement group of the copy. `limited` has its volumes with a size limit."""
        inputs = self._inputs
        volumes = dict[str, tuple[str, Volume]]()
        for original, copy in mapping.items():
            is_backup = original in request.backups
            if is_backup:
                check_readable(inputs, original, request.backups[original])
            if copy.name in volumes:
                raise BackupFailed(f"volumes {original} and {volumes[copy.name][0]} would have one name in a copy")
            restored_class = VolumeClass.BTRFS if copy.name in limited else VolumeClass.LOCAL
            fields = {
                "service": copy.service,
                "target": copy.target,
                "slot": int(bool(copy.service)),
                "is_external": False,
                # A snapshot is instant only within btrfs.
                "volume_class": restored_class if is_backup else inputs.state.volumes[original].value.volume_class,
            }
            volumes[copy.name] = original, new_volume(inputs, copy.name, request.name).model_copy(update=fields)

        # Find the groups in the state that the copy would lead to.
        steps = [deploy]
        for _, volume in volumes.values():
            steps.append(build_write(volume, None))
        planned = merge_all(steps)
        after = replace(inputs, state=inputs.state.after(planned))
        usage = VolumeUsage(after.state)

        while volumes:
            group = usage.group_of(volumes=[next(iter(volumes))])
            members = {}
            for name in group.volumes:
                if name in volumes:
                    original, volume = volumes.pop(name)
                    members[original] = volume

            if request.snapshots:
                restore_from = self._describe_snapshots(request, members)
                node = restore_from.node
            else:
                restore_from = self._describe_source(source, request, members)
                node = self._choose_node(after, group, members)
            created = [volume.model_copy(update={"node": node}) for volume in members.values()]
            fields = {"target": node, "restore_from": restore_from}
            yield start_operation(inputs.state, OperationKind.RESTORE, created, inputs.now, **fields).transaction

    def _choose_node(self, after: ReconcileInput, group: PlacementGroup, members: Mapping[str, Volume]) -> NodeId:
        """Choose the node with the fewest volumes, unless the original's has files or images that others may lack."""
        state = after.state
        original = after.state.volumes.get(next(iter(members)))
        is_tied = False
        for service in group.services:
            template = state.services[service].value.spec.template
            has_host_files = any(mount.kind is MountKind.BIND for mount in template.mounts)
            has_digest = "@" in template.image
            if has_host_files or not has_digest:
                is_tied = True

        refusals = find_refusals(after, group)
        home = original.value.node if original else NO_NODE
        # The copy may lack the services whose constraints keep the data from a node.
        owners = VolumeUsage(state).group_of(volumes=members)
        for node in refusals:
            if not may_hold_data(after, owners, node):
                refusals[node] = "is excluded by the constraints of the original"

        is_usable = is_available(after, home) and not refusals[home]
        return home if is_tied and is_usable else choose_node(after, list(members.values()), refusals, NO_NODE)

    def _describe_snapshots(self, request: CopyRequest, members: Mapping[str, Volume]) -> RestoreSource:
        node, *others = {request.snapshots[original].node for original in members}
        if others:
            raise refuse(request.name, f"the data of {', '.join(members)} is on several nodes: move it together first")

        names = {}
        origins = {}
        for original, volume in members.items():
            names[volume.name] = request.snapshots[original].name
            origins[volume.name] = self._inputs.state.volumes[original].value.ref
        return RestoreSource(kind=RestoreSourceKind.SNAPSHOT, node=node, names=names, origins=origins)

    def _describe_source(
        self, source: SourceCluster, request: CopyRequest, members: Mapping[str, Volume]
    ) -> RestoreSource:
        backup_ids = {}
        records = {}
        policies = {}
        for original, volume in members.items():
            backup = request.backups[original]
            backup_ids[volume.name] = backup.id
            records[volume.name] = original
            if backup.method.is_dump and original in source.state.volumes:
                policies[volume.name] = policy_of(source.state.volumes[original].value)

        # The policies are encrypted for the original stack, and the copy needs them under its own name.
        policies = decrypt_texts(policies, request.stack, partial(decrypt_text, source.state, source.vault))
        key = self._key
        encrypt = partial(encrypt_text, self._inputs.state, self._vault, key, request.name) if key else str
        return RestoreSource(
            kind=RestoreSourceKind.BACKUP,
            names=backup_ids,
            records=records,
            policies=convert_sensitive_texts(policies, encrypt),
            is_compared=is_test_copy(request.name),
        )


def find_newest_backups(state: ClusterState, stack: StackName, until: float = inf) -> Iterator[tuple[str, Backup]]:
    """Yield the name and the newest backup of each of a stack's volumes that had one at a Unix time."""
    backups_by_volume = {}
    for stored in state.volumes.values():
        volume = stored.value
        if volume.stack == stack and (record := record_of(state, volume)):
            backups_by_volume[volume.name] = record.backups_of(volume.id)

    # A set is one instant of several volumes, so it is taken whole or not at all.
    later_sets = set()
    for backups in backups_by_volume.values():
        for backup in backups:
            if backup.set_id and backup.created_at > until:
                later_sets.add(backup.set_id)

    for name, backups in backups_by_volume.items():
        earlier = [backup for backup in backups if backup.created_at <= until and backup.set_id not in later_sets]
        if earlier:
            yield name, earlier[-1]
