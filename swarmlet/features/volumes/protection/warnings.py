"""Warnings at a deploy about data that is less protected than its Compose file suggests."""

from collections.abc import Iterator, Mapping
from itertools import pairwise

from swarmlet.features.volumes.protection.records import find_storage_nodes, repositories_of
from swarmlet.features.volumes.protection.schedules import merge_policies
from swarmlet.model.backups import DEFAULT_REPOSITORY, NODES_URL
from swarmlet.model.databases import DatabaseKind, identify_server, list_command_arguments
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NO_NODE, StackName, service_id
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.volume_claims import PlacementGroup, Replica, VolumeClaim, VolumeUsage
from swarmlet.model.volumes import VolumeClass, VolumeOptions
from swarmlet.workloads.controllers.outcome import ReconcileInput


def find_protection_warnings(after: ReconcileInput, stack: StackName, services: Mapping[str, ServiceSpec]) -> list[str]:
    """Return the warnings for a deploy. `services` are its specs with their commands in plaintext."""
    usage = VolumeUsage(after.state)
    declared_options = list[VolumeOptions]()
    for spec in services.values():
        declared_options += spec.volume_options.values()
    has_backup_policy = any(options.backup for options in declared_options)
    repository = merge_policies(declared_options).repository

    warnings = list[str]()
    for name, spec in services.items():
        id_ = service_id(stack, name)
        # Any replica identifies the service's placement group. Use the first if none claims a volume.
        replica = next((replica for replica in usage.claims if replica.service == id_), Replica(id_, 1))
        group = _GroupProtection(after, usage, usage.group_of(replicas=[replica]))
        warnings += group.check_failover()
        if has_backup_policy:
            warnings += group.check_backups(stack, repository)

        database_kind = identify_server(spec.template) if spec.job is None and spec.pin_to_data else None
        if database_kind is DatabaseKind.REDIS and group.replicated and not _has_append_only_file(spec):
            warnings.append(
                f"{id_} is replicated, but without '--appendonly yes' it writes to disk only now and then: a failover "
                "may lose an hour of its writes"
            )
    return list(dict.fromkeys(warnings))


def _has_append_only_file(spec: ServiceSpec) -> bool:
    """Return whether a Redis service is known to log every write, by its command or a configuration file."""
    words = list(list_command_arguments(spec.template))
    for value in spec.template.environment.values():
        words += value.split()
    for file in spec.template.files:
        words += file.content.decode(errors="replace").split()
    arguments = [word.lstrip("-").strip("'\"").lower() for word in words]
    return ("appendonly", "yes") in pairwise(arguments)


class _GroupProtection:
    """The data that a placement group writes, which need not exist yet, and its declared protection."""

    def __init__(self, inputs: ReconcileInput, usage: VolumeUsage, group: PlacementGroup) -> None:
        self._inputs = inputs
        self._group = group
        self._claims: dict[str, VolumeClaim] = {}
        self.options: dict[str, VolumeOptions] = {}
        for replica in group.replicas:
            declared = inputs.state.services[replica.service].value.spec.volume_options
            for claim in usage.claims.get(replica, ()):
                if claim.mount.read_only:
                    continue
                # An external volume has its stored settings. Any other has those that the service declares.
                stored = inputs.state.volumes.get(claim.name) if claim.mount.is_external else None
                self._claims[claim.name] = claim
                self.options[claim.name] = (
                    stored.value.options if stored else declared.get(claim.mount.source, VolumeOptions())
                )
        self.replicated = [name for name, options in self.options.items() if options.replicas > 1]

    def check_failover(self) -> Iterator[str]:
        """Yield warnings about replicated volumes that could not fail over or get no replica."""
        # Find the data that exists on only one node. It would keep the services there, even with replicated volumes.
        single_copy = []
        for claim in self._claims.values():
            if not (claim.is_anonymous or claim.mount.is_shared or claim.name in self.replicated):
                single_copy.append(claim.host_path or claim.name)

        if self.replicated and single_copy:
            yield (
                f"the volume {format_name_list(self.replicated)} CANNOT FAIL OVER, because its services also write to "
                f"{format_name_list(single_copy)}: make that a named volume with 'replicas: 2', or mount it ':ro'"
            )
        # The primary and its replica need two allowed nodes.
        if self.replicated and len(find_storage_nodes(self._inputs, self._group, primary=NO_NODE)) < 2:
            yield (
                f"the volume {format_name_list(self.replicated)} gets NO REPLICA for now, because fewer than two nodes "
                "are up and satisfy the placement constraints of its services"
            )

    def check_backups(self, stack: StackName, repository: str) -> Iterator[str]:
        """Yield warnings about the group's data that its stack's backups omit, and about their repository."""
        omitted = []
        for name, claim in self._claims.items():
            # A mount's class ignores replication, so `LOCAL` covers every volume that swarmlet manages.
            if claim.mount.volume_class is not VolumeClass.LOCAL:
                omitted.append(claim.mount.target)
                continue
            is_included = not self.options[name].is_left_out_of_backups
            if is_included and (problem := self._check_repository(name, repository)):
                yield f"the stack {stack} {problem}"
        if omitted:
            yield (
                f"the backups of {stack} do NOT include {format_name_list(omitted)}, which its services also write to: "
                "host paths and network shares are never backed up"
            )

    def _check_repository(self, volume: str, repository: str) -> str:
        """Return the end of a warning about a volume's backup repository, or "" if the repository is fine."""
        state = self._inputs.state
        stored = repositories_of(self._inputs.state).get(repository)
        url = stored.value.url if stored else NODES_URL
        set_command = f"'swarmlet backup repository set {repository}'"
        if stored is None and repository != DEFAULT_REPOSITORY:
            return f"gets NO BACKUPS until you add its repository with {set_command}"
        if stored and stored.value.is_read_only:
            remedy = "see 'swarmlet backup repository take-over --help'"
            return f"gets NO BACKUPS while {repository} is read-only: {remedy}"

        # Backups on nodes need an allowed node other than the one that has, or will get, the volume itself.
        allowed = find_storage_nodes(self._inputs, self._group, primary=NO_NODE)
        is_volume_on_allowed_node = volume not in state.volumes or state.volumes[volume].value.node in allowed
        other_node_count = len(allowed) - 1 if is_volume_on_allowed_node else len(allowed)
        if url == NODES_URL and other_node_count < 1:
            cause = f"no other node that the placement constraints of {volume} allow can store them"
            return f"gets NO BACKUPS, because {cause}: choose S3, SFTP or a second disk with {set_command}"
        if url.startswith(("s3:", "sftp:")) and any(state.role_of(node) is not NodeRole.VOTER for node in allowed):
            risk = f"gets credentials that can delete all backups in repository {repository}"
            return f"may run on a worker, which then {risk}: enable versioning there, or write 'node.role==manager'"
        return ""
