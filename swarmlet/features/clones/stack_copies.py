"""Deploy the isolated copy of a stack (`workloads.stack_isolation`), together with the restores that fill its volumes.

Both are one transaction, so that no task of the copy can start on an empty volume in place of a restored one.
"""

import secrets
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.secrets.changes import SecretWrites
from swarmlet.features.volumes.core.operations import start_operation
from swarmlet.features.volumes.core.requests import choose_node, new_volume
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.clones import Clone
from swarmlet.model.encrypted_fields import convert_sensitive_texts, decrypt_texts
from swarmlet.model.ids import NO_NODE, NodeId, StackName, service_id
from swarmlet.model.objects import STACKS, Stack
from swarmlet.model.rehearsals import RehearsalOverrides
from swarmlet.model.secrets import SECRET_VALUES, Secret, SecretKind, StateKey
from swarmlet.model.service.placement import PRIORITY_MAX
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import MountKind, ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.volume_claims import PlacementGroup, Replica, VolumeUsage
from swarmlet.model.volumes import (
    VOLUME_OPERATIONS,
    OperationKind,
    RestoreSource,
    RestoreSourceKind,
    Volume,
    VolumeClass,
)
from swarmlet.workloads.admission import AdmissionContext, AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import ANONYMOUS_RELEASE, Release, build_deploy, services_of_stack
from swarmlet.workloads.controllers.volumes.data_nodes import find_refusals, is_available, may_hold_data
from swarmlet.workloads.encryption.clones import decrypt_restrictions
from swarmlet.workloads.encryption.templates import decrypt_spec, decrypt_text, encrypt_templates, encrypt_text
from swarmlet.workloads.stack_isolation import CopiedVolume, Isolation, check_names_are_free


class CopyFailed(SwarmletError):
    """A stack cannot be copied, whatever the request."""


class SourceCluster(NamedTuple):
    """A cluster state, live or from a repository, and the keys to its secrets."""

    state: ClusterState
    vault: Vault

    def load_envelope(self, value: str) -> SecretEnvelope:
        """Return the value of a secret, config or bundle by its id."""
        if (stored := self.state.tables[SECRET_VALUES].objects.get(value)) is None:
            raise CopyFailed("a secret or config of the stack was removed")
        return self.vault.load_envelope(self.state, stored.value)

    def build_isolation(self, request: "CopyRequest") -> Isolation:
        """Return the `Isolation` that rewrites a stack's services and names for the requested copy."""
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
    """The description of an isolated copy of a stack: its source, its name, its services and its data."""

    stack: StackName
    """The original stack."""
    name: StackName
    """The name of the copy."""
    backups: Mapping[str, RestoreSource]
    """By original volume: the source that would restore it. Without a backup or a snapshot, a volume starts empty."""
    services: Collection[str] | None = None
    """The names of the services to copy. None copies all services."""
    replicas: Collection[Replica] = ()
    """For a test restore, the original's replicas that use the tested volumes."""
    starts: bool = True
    """Whether the copied services are started."""
    snapshots: Mapping[str, SnapshotSource] = {}
    specs: Mapping[str, ServiceSpec] | None = None
    """The stored service specs to copy. None copies the stack's current specs."""
    clone: Clone | None = None
    """The record with the copy's allowances and restrictions. A backup test needs none, since it is never opened."""
    release: Release = ANONYMOUS_RELEASE
    overrides: Mapping[str, RehearsalOverrides] = {}
    """For a rehearsal, by service."""

    def apply_overrides(self, specs: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
        """Return the decrypted specs to copy. In a rehearsal, only a service that declares it can reach the outside."""
        if self.clone is None or self.clone.purpose is not ClonePurpose.REHEARSAL:
            return dict(specs)
        return {name: self.overrides.get(name, RehearsalOverrides()).apply(spec) for name, spec in specs.items()}


class StackCopier:
    """Builds the transactions that deploy copies. Its methods raise `AdmissionError` or `CopyFailed`."""

    def __init__(self, inputs: ReconcileInput, vault: Vault, key: StateKey | None, context: AdmissionContext) -> None:
        """Create a copier. `key` encrypts the copy's private fields; a dry run passes None to keep them plaintext."""
        self._inputs = inputs
        self._vault = vault
        self._key = key
        self._context = context

    def build_copy(self, source: SourceCluster, request: CopyRequest, required: Collection[str] = ()) -> Transaction:
        """Deploy a copy. The backups of the `required` volumes are restored even if no service of it mounts them."""
        state = self._inputs.state
        name = request.name
        if name in state.stacks or any(stored.value.stack == name for stored in state.volumes.values()):
            raise _refuse(name, f"stack {name} or its volumes exist: choose another name, or remove them")

        isolation = source.build_isolation(request)
        specs = request.apply_overrides(source.decrypt_services(request.stack, request.specs))
        selected_names = specs if request.services is None else request.services
        copied_specs = isolation.isolate({service: specs[service] for service in selected_names})
        check_names_are_free(state, name, copied_specs)

        # Determine the volumes to fill: for each original volume, its counterpart in the new stack.
        counterparts = {volume: CopiedVolume(isolation.names.rename(volume)) for volume in required}
        volumes_with_source = {*request.backups, *request.snapshots}
        for volume, counterpart in isolation.map_volumes(specs, copied_specs):
            if volume in volumes_with_source:
                counterparts[volume] = counterpart

        if copied_specs:
            deploy = self._build_deploy(source, request, copied_specs)
        else:
            # A clone without a stack counts as removed, and would lose its volumes.
            deploy = build_write(Stack(name=name, services=(), deployed_at=self._inputs.now), None)
        # The size limit is the only volume option that a copied service keeps.
        size_limited_volumes = set[str]()
        for spec in copied_specs.values():
            size_limited_volumes.update(spec.volume_options)
        restores = merge_all(self._build_restores(source, request, counterparts, size_limited_volumes, deploy))
        return replace(deploy.merge(restores), reason=f"restore a copy of stack {request.stack} as {name}")

    def build_update(self, source: SourceCluster, request: CopyRequest) -> Transaction:
        """Deploy other services to a rehearsal's copy, with the update policies by which the original is judged."""
        specs = request.apply_overrides(source.decrypt_services(request.stack))
        copied_specs = {}
        for name, copy in source.build_isolation(request).isolate(specs).items():
            original = specs[name]
            policy = original.rollout.effective_update_policy(is_rollback=False)
            # The copy has one replica, which must keep serving if some of the original's would.
            if policy.max_parallel_updates(original.replicas) < original.replicas:
                policy = policy.model_copy(update={"order": UpdateOrder.START_FIRST})
            rollout = copy.rollout.model_copy(update={"update": policy})
            copied_specs[name] = copy.model_copy(update={"rollout": rollout})
        check_names_are_free(self._inputs.state, request.name, copied_specs)
        return self._build_deploy(source, request, copied_specs)

    def _build_deploy(
        self, source: SourceCluster, request: CopyRequest, copied_specs: Mapping[str, ServiceSpec]
    ) -> Transaction:
        """Build the transaction that deploys the copied services, with their own copies of the secrets and configs."""
        state = self._inputs.state
        now = self._inputs.now
        writes = SecretWrites(state, self._vault, now)
        services = {}

        def copy_secret(kind: SecretKind, name: str, value_id: str) -> str:
            """Store the source cluster's value under the copy's secret name, and return the new value's id."""
            if not value_id:  # the mount has no stored content
                return ""
            return writes.set(Secret(kind=kind, name=name), source.load_envelope(value_id))

        for name, spec in copied_specs.items():
            files = []
            for file in spec.template.files:
                files.append(file.with_secret_reference(file.source, copy_secret(file.kind, file.source, file.value)))
            mounts = []
            for mount in spec.template.mounts:
                seed_value = copy_secret(SecretKind.CONFIG, mount.seed, mount.seed_value)
                mounts.append(mount.model_copy(update={"seed_value": seed_value}))
            # A test restore or a clone gets the lowest priority, so that it can never preempt a production service.
            is_test_or_clone = self._context.is_copy
            priority = -PRIORITY_MAX if is_test_or_clone else 0
            services[name] = spec.with_files(files).with_mounts(mounts).model_copy(update={"priority": priority})

        stack = encrypt_templates(state, self._vault, self._key, StackSpec(name=request.name, services=services))
        salt = secrets.token_hex()
        return writes.merge_into(build_deploy(state, stack, now, self._context, salt, request.starts, request.release))

    def _build_restores(
        self,
        source: SourceCluster,
        request: CopyRequest,
        counterparts: Mapping[str, CopiedVolume],
        size_limited_volumes: Collection[str],
        deploy: Transaction,
    ) -> Iterator[Transaction]:
        """Yield the operations that create and fill the copy's volumes, one for each group that must share a node."""
        inputs = self._inputs
        # Define the copy's volumes. Each entry maps the new name to the original's name and the new volume.
        new_volumes = dict[str, tuple[str, Volume]]()
        for original, counterpart in counterparts.items():
            new_name = counterpart.name
            is_backup = original in request.backups
            if new_name in new_volumes:
                other_original, _ = new_volumes[new_name]
                raise CopyFailed(f"volumes {original} and {other_original} would have one name in a copy")
            # Only btrfs can enforce a size limit.
            restored_class = VolumeClass.BTRFS if new_name in size_limited_volumes else VolumeClass.LOCAL
            is_anonymous = bool(counterpart.service)
            fields = {
                "service": counterpart.service,
                "target": counterpart.target,
                "slot": 1 if is_anonymous else 0,  # an anonymous volume belongs to its service's only replica
                "is_external": False,
                # Copying a snapshot is instant only from btrfs to btrfs, so such a volume keeps the original's class.
                "volume_class": restored_class if is_backup else inputs.state.volumes[original].value.volume_class,
            }
            new_volumes[new_name] = original, new_volume(inputs, new_name, request.name).model_copy(update=fields)

        # Placement groups depend on the copy's services, so compute them on the state as it will be after the deploy.
        steps = [deploy]
        for _, volume in new_volumes.values():
            steps.append(build_write(volume, None))
        planned = merge_all(steps)
        planned_inputs = replace(inputs, state=inputs.state.after(planned))
        usage = VolumeUsage(planned_inputs.state)

        # Start one restore operation for each group. Each round removes one group's volumes from `new_volumes`.
        while new_volumes:
            any_remaining_name = next(iter(new_volumes))
            group = usage.group_of(volumes=[any_remaining_name])
            new_by_original = {}
            for name in group.volumes:
                if name in new_volumes:
                    original, volume = new_volumes.pop(name)
                    new_by_original[original] = volume

            if request.snapshots:
                restore_from = self._build_snapshot_source(request, new_by_original)
                node = restore_from.node
            else:
                restore_from = self._build_backup_source(source, request, new_by_original)
                node = self._choose_node(planned_inputs, group, new_by_original)
            created = [volume.model_copy(update={"node": node}) for volume in new_by_original.values()]
            yield start_operation(
                inputs.state, OperationKind.RESTORE, created, inputs.now, target=node, restore_from=restore_from
            ).transaction

    def _choose_node(
        self, planned_inputs: ReconcileInput, group: PlacementGroup, new_by_original: Mapping[str, Volume]
    ) -> NodeId:
        """Choose the node for a group of new volumes, which are keyed by the names of their originals.

        The node with the fewest volumes is chosen, unless the services may depend on the original's node.
        """
        state = planned_inputs.state
        # The volumes of a group share a node, so any original stands for all.
        any_original_name = next(iter(new_by_original))
        original = state.volumes.get(any_original_name)
        # Host paths, and images that are not pinned by digest, may exist only on the original's node.
        may_need_original_node = False
        for service in group.services:
            template = state.services[service].value.spec.template
            has_host_files = any(mount.kind is MountKind.BIND for mount in template.mounts)
            has_digest = "@" in template.image
            if has_host_files or not has_digest:
                may_need_original_node = True

        refusals = find_refusals(planned_inputs, group)
        original_node = original.value.node if original else NO_NODE
        # The original's placement constraints apply to its data, even if the copy omits the services that declare them.
        original_group = VolumeUsage(state).group_of(volumes=new_by_original)
        for node in refusals:
            if not may_hold_data(planned_inputs, original_group, node):
                refusals[node] = "is excluded by the constraints of the original"

        is_usable = is_available(planned_inputs, original_node) and not refusals[original_node]
        if may_need_original_node and is_usable:
            return original_node
        return choose_node(planned_inputs, list(new_by_original.values()), refusals, NO_NODE)

    def _build_snapshot_source(self, request: CopyRequest, new_by_original: Mapping[str, Volume]) -> RestoreSource:
        """Return the source for filling a group of the copy's volumes from snapshots, which must be on one node."""
        node, *other_nodes = {request.snapshots[original].node for original in new_by_original}
        if other_nodes:
            originals = ", ".join(new_by_original)
            raise _refuse(request.name, f"the data of {originals} is on several nodes: move it together first")

        names = {}
        origins = {}
        for original, volume in new_by_original.items():
            names[volume.name] = request.snapshots[original].name
            origins[volume.name] = self._inputs.state.volumes[original].value.ref
        return RestoreSource(kind=RestoreSourceKind.SNAPSHOT, node=node, names=names, origins=origins)

    def _build_backup_source(
        self, source: SourceCluster, request: CopyRequest, new_by_original: Mapping[str, Volume]
    ) -> RestoreSource:
        """Return the source for filling a group of the copy's volumes from backups."""
        backup_ids = {}
        records = {}
        policies = {}
        for original, volume in new_by_original.items():
            backup = request.backups[original]
            backup_ids[volume.name] = backup.names[original]
            records[volume.name] = backup.records[original]
            if original in backup.policies:
                policies[volume.name] = backup.policies[original]

        # Loading a dump needs the backup policy. It is encrypted for the original stack, so re-encrypt it for the copy.
        policies = decrypt_texts(policies, request.stack, partial(decrypt_text, source.state, source.vault))
        key = self._key
        # A dry run has no key, and passes `str`, which returns each text unchanged.
        encrypt = partial(encrypt_text, self._inputs.state, self._vault, key, request.name) if key else str
        return RestoreSource(
            kind=RestoreSourceKind.BACKUP,
            names=backup_ids,
            records=records,
            policies=convert_sensitive_texts(policies, encrypt),
            is_compared=any(request.backups[original].is_compared for original in new_by_original),
        )


def build_record(clone: Clone, copy: Transaction) -> Transaction:
    """Write a new clone's record. It names the volume operations that `copy` starts, so that the leader awaits them."""
    operation_ids = []
    for write in copy.operations:
        if write.key.startswith(VOLUME_OPERATIONS):
            operation_ids.append(write.key.removeprefix(VOLUME_OPERATIONS))
    return build_write(clone.model_copy(update={"operations": tuple(operation_ids)}), None)


def _refuse(name: StackName, message: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("stack-copy", STACKS + name, message, RefusalKind.CONFLICT))
