"""Admission defaults and rules for volumes.

Whenever a Compose file could mean two things for data, the author has to choose. Rules also apply to scaling and
rollbacks, but not to changes that leave a service's mounts and its number of writers as they are.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.errors import quote_for_message
from swarmlet.model.ids import ServiceId, stack_of
from swarmlet.model.objects import SERVICES
from swarmlet.model.service.container import Namespace
from swarmlet.model.spec import Mount, MountKind, ServiceMode, ServiceSpec, VolumeMode, get_autoscale_settings
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER
from swarmlet.model.volumes import Volume, VolumeOptions
from swarmlet.workloads.admission.change import AdmissionReview, DesiredChange
from swarmlet.workloads.admission.refusals import AdmissionRefusal, RefusalKind

MODE_KEY = "x-swarmlet.volume_mode"
TARGET_DEPTH_MAX = 64
TARGET_BYTES_MAX = 1024


def complete_mounts(review: AdmissionReview) -> DesiredChange:
    """Return the change with those mount settings filled in that depend on existing volumes.

    These are the driver options of external volumes, and whether a task needs a lease: a time-limited permission to
    write, which lets another node take the volume over safely.
    """
    change = review.change
    if change.deployed_stack is None:
        # Any other change starts from stored templates. They are complete, and changing them would replace tasks.
        return change
    services = {id_: _complete_spec(review.state, change.deployed_stack, spec) for id_, spec in change.services.items()}
    return replace(change, services=services)


def _complete_spec(state: ClusterState, stack: str, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with completed mounts, and with the shortest lease that it or one of its volumes asks for."""
    mounts = []
    lease_s = spec.template.lease_s
    for declared_mount in spec.template.mounts:
        mount, options = _complete_mount(state, stack, spec, declared_mount)
        mounts.append(mount)
        if mount.needs_lease and options:
            lease_s = min(lease_s, options.lease_s)
    template = spec.template.model_copy(update={"mounts": tuple(mounts), "lease_s": lease_s})
    return spec.model_copy(update={"template": template})


def _complete_mount(
    state: ClusterState, stack: str, spec: ServiceSpec, mount: Mount
) -> tuple[Mount, VolumeOptions | None]:
    """Return the mount with its driver options and `needs_lease` filled in, and the settings of its volume."""
    if mount.kind is not MountKind.VOLUME or not mount.source:
        return mount, None
    # If each replica has its own volume, the first replica's volume stands for all.
    stored = state.volumes.get(SLOT_PLACEHOLDER.sub("1", mount.source))
    if mount.is_external and stored:
        mount = mount.model_copy(update={"driver_options": stored.value.driver_options})
    options = spec.volume_options.get(mount.source)
    if stored and (mount.is_external or stored.value.stack != stack):
        # The volume's settings come from the stack that owns it, not from this one.
        options = stored.value.options
    is_replicated = options is not None and options.replicas > 1
    # Without a `volume_mode` there is only one writing task, because `check_volume_mode` refuses several.
    is_single_writer = spec.volume_mode is None and spec.mode is ServiceMode.REPLICATED and spec.pin_to_data
    # A writer needs a lease if a task on another node could take its data over: from a replica, or on a network share.
    needs_lease = not mount.read_only and (is_replicated or (mount.is_shared and is_single_writer))
    return mount.model_copy(update={"needs_lease": needs_lease}), options


def count_concurrent_tasks(spec: ServiceSpec) -> int:
    """Return how many tasks of a replicated service or job may run at once, not counting rollouts."""
    if spec.job is not None:
        return spec.job.max_parallel_tasks(spec.job.completions)
    scaling = get_autoscale_settings(spec)
    return scaling.replicas_max if scaling else spec.replicas


def find_volumes_named(state: ClusterState, source: str) -> list[Volume]:
    """Return the existing volumes behind a volume name in a Compose file, including those of further replicas."""
    first_part, *later_parts = map(re.escape, SLOT_PLACEHOLDER.split(source))
    # `a{{.Task.Slot}}b{{.Task.Slot}}` becomes `a(?P<slot>[0-9]+)b(?P=slot)`: each placeholder is the same number.
    # Matching each one separately would take exponential time.
    slots_pattern = "(?P<slot>[0-9]+)" + "(?P=slot)".join(later_parts) if later_parts else ""
    # The copies for further replicas and nodes end in `~2` or `~node-ID`.
    pattern = re.compile(first_part + slots_pattern + "(~([0-9]+|node-.+))?")
    return [stored.value for name, stored in state.volumes.items() if pattern.fullmatch(name)]


def check_mount_targets(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject mount points that are too deep or too long. A node creates the directories that lead to them."""
    for id_, spec in review.change.services.items():
        keys_by_target = {mount.target: f"volumes.{mount.target}" for mount in spec.template.mounts}
        for file in spec.template.files:
            # A file of the project is declared under `volumes`, and any other under `secrets` or `configs`.
            keys_by_target[file.target] = f"volumes.{file.target}" if file.path else f"{file.kind}s"

        for target, key in keys_by_target.items():
            if target.count("/") > TARGET_DEPTH_MAX or len(target.encode()) > TARGET_BYTES_MAX:
                limits = f"{TARGET_DEPTH_MAX} directories deep or {TARGET_BYTES_MAX:,} bytes long"
                message = f"'{id_}' mounts {quote_for_message(target)}, which is more than {limits}: shorten it"
                yield AdmissionRefusal("mount-target", SERVICES + id_, message, key=key)


def check_volume_mode(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject several writers of one volume without an explicit `volume_mode`, and modes that cannot work."""
    for id_, spec in _services_to_check(review):
        for mount in _written_mounts(spec):
            if problem := _describe_mode_problem(spec, mount):
                key = MODE_KEY if spec.volume_mode else f"volumes.{mount.target}"
                yield AdmissionRefusal("volume-mode", SERVICES + id_, f"'{id_}' {problem}", key=key)
                break


def _describe_mode_problem(spec: ServiceSpec, mount: Mount) -> str:
    """Return why a service's `volume_mode`, or the lack of one, does not suit a writable mount; empty if it does."""
    data = f"{quote_for_message(mount.source)} at {mount.target}"
    is_global = spec.mode is ServiceMode.GLOBAL
    task_count = count_concurrent_tasks(spec)

    # A declared mode must be possible for this kind of storage. `is_shared` means a network file system.
    if mount.is_shared and spec.volume_mode is VolumeMode.PER_REPLICA:
        return f"cannot have one copy per replica of the network share {data}: write 'volume_mode: shared'"
    # The tasks of a global service are on different nodes, so they never write to the same local volume.
    if is_global and not mount.is_shared:
        if spec.volume_mode is VolumeMode.SHARED and not any(other.is_shared for other in _written_mounts(spec)):
            return f"is global, so each node has its own copy of {data}: remove 'volume_mode', or use a network share"
        return ""

    # If no mode is declared and several tasks would write, the author must choose between shared and separate files.
    has_several_writers = is_global or task_count > 1
    if spec.volume_mode is not None or not has_several_writers:
        return ""
    if is_global:
        tasks = "a task on every node"
    elif spec.autoscale:
        tasks = f"up to {task_count} tasks"
    else:
        tasks = f"{task_count} tasks"
    shared_mode = "'x-swarmlet: {volume_mode: shared}'"
    if mount.is_shared:
        return f"would have {tasks} writing to {data}: if the application allows that, write {shared_mode}"
    ro_hint = "':ro' if they only read it, " if mount.seed else ""
    return (
        f"would have {tasks} writing to {data}: write {ro_hint}{shared_mode} if they can safely use the same files, "
        "on one node, or 'x-swarmlet: {volume_mode: per-replica}' to give each its own; then deploy"
    )


def check_volume_declarations(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject services of a stack that give one volume different modes, driver options or settings."""
    change = review.change
    checked_specs = dict(_services_to_check(review))
    checked_stacks = {stack_of(id_) for id_, spec in checked_specs.items() if spec.template.mounts}
    if not checked_stacks:
        return

    # The unchanged services come first, so that a difference is reported for the service that introduces it.
    specs = {id_: review.state.services[id_].value.spec for id_ in change.unchanged_services(review.state)}
    specs.update(change.services)

    # Maps (stack, volume, setting) to the first service that declares the setting, and to its value.
    first_declarations: dict[tuple[str, str, str], tuple[ServiceId, object]] = {}
    for id_, spec in specs.items():
        stack = stack_of(id_)
        if stack not in checked_stacks:
            continue
        for mount in spec.template.mounts:
            for setting, value in _list_volume_settings(spec, mount, is_deploy=change.deployed_stack is not None):
                first_id, first_value = first_declarations.setdefault((stack, mount.source, setting), (id_, value))
                if first_value != value and id_ in checked_specs:
                    message = (
                        f"'{id_}' and '{first_id}' mount {mount.source} with different '{setting}': write the same"
                    )
                    yield AdmissionRefusal("volume-conflict", SERVICES + id_, message, key=f"volumes.{mount.target}")


def _list_volume_settings(spec: ServiceSpec, mount: Mount, *, is_deploy: bool) -> Iterator[tuple[str, object]]:
    """Yield (Compose key, value) for each setting on which all services that mount a volume must agree."""
    if spec.volume_mode is not None and mount in _written_mounts(spec):
        yield "volume_mode", spec.volume_mode
    # These are compared only in a deploy, because a rollback may return one service to older settings.
    if is_deploy and mount.kind is MountKind.VOLUME and mount.source:
        yield "external", mount.is_external
        yield "driver_opts", mount.driver_options
        options = spec.volume_options.get(mount.source, VolumeOptions())
        # A service that an earlier release has stored lacks these fields, although its file says the same.
        backup = options.backup and options.backup.model_copy(update={"is_hourly": False, "has_test_interval": False})
        yield "x-swarmlet", options.model_copy(update={"backup": backup})


def check_volume_leases(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a service that needs a lease on a volume but shares the host's PID namespace.

    Its task must be killed before another node takes the volume over. A guard does that by killing the container's
    PID 1, which ends the other processes only in a PID namespace of their own.
    """
    for id_, spec in _services_to_check(review):
        leased = next((mount for mount in spec.template.mounts if mount.needs_lease), None)
        if leased and Namespace.PID in spec.template.options.host_namespaces:
            message = (
                f"'{id_}' writes to {leased.source}, so it must stop reliably if its node is cut off: remove 'pid'"
            )
            yield AdmissionRefusal("volume-lease", SERVICES + id_, message, key="pid")


def check_existing_volumes(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject missing external volumes, and declarations that an existing volume cannot follow.

    A problem of a volume is reported once, however many services mount it.
    """
    reported_problems: set[str] = set()
    for id_, spec in _services_to_check(review):
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source:
                for rule, problem in _find_volume_problems(review.state, stack_of(id_), spec, mount):
                    key = f"volumes.{mount.target}"
                    if problem not in reported_problems:
                        yield AdmissionRefusal(rule, SERVICES + id_, f"'{id_}': {problem}", RefusalKind.CONFLICT, key)
                    reported_problems.add(problem)


def _find_volume_problems(
    state: ClusterState, stack: str, spec: ServiceSpec, mount: Mount
) -> Iterator[tuple[str, str]]:
    """Yield the rule and the description of each conflict between a mount and the cluster's volumes."""
    if mount.is_external:
        for name in _external_names(spec, mount):
            if name not in state.volumes:
                commands = f"'swarmlet volume create {name} --stack {stack}'"
                commands += f" or 'swarmlet volume import {name} SOURCE --stack {stack}'"
                yield "external-volume", f"the external volume {name} does not exist in this cluster: run {commands}"
                break
        return

    # A volume keeps the driver options that it was created with.
    existing_volumes = [volume for volume in find_volumes_named(state, mount.source) if volume.is_provisioned]
    for volume in existing_volumes:
        if volume.driver_options != mount.driver_options:
            remedy = f"restore them, write another volume name, or delete it with 'swarmlet volume rm {volume.name}'"
            yield "volume-changed", f"the volume {volume.name} was created with other 'driver_opts': {remedy}"
            break
    if not existing_volumes and _conflicts_with_tmpfs_volume(state, mount):
        yield "volume-changed", f"the volume {mount.source} is in use with other 'driver_opts': write another name"

    # A volume's settings come from the stack that owns it, so different settings in this stack would have no effect.
    options = spec.volume_options.get(mount.source)
    for volume in existing_volumes:
        declares_other_settings = options is not None and options != volume.options
        if volume.stack != stack and declares_other_settings:
            problem = f"the volume {volume.name} has its settings from another stack: remove its 'x-swarmlet'"
            yield "volume-conflict", problem
            break


def _conflicts_with_tmpfs_volume(state: ClusterState, mount: Mount) -> bool:
    """Return whether a deployed service has a tmpfs volume of the same name with other driver options.

    The cluster has no record of such a volume, but Podman has created it with those options.
    """
    for stored in state.services.values():
        for deployed in stored.value.spec.template.mounts:
            # Among volumes, only a tmpfs has no class.
            is_in_memory = deployed.kind is MountKind.VOLUME and deployed.volume_class is None
            if is_in_memory and deployed.source == mount.source and deployed.driver_options != mount.driver_options:
                return True
    return False


def check_declared_protection(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a deploy that asks for backups or replicas of a volume which the cluster would not manage."""
    if review.change.deployed_stack is None:
        return
    pinned_sources = set[str]()
    for spec in review.change.services.values():
        if spec.pin_to_data:
            pinned_sources.update(mount.source for mount in _written_mounts(spec))

    for id_, spec in _services_to_check(review):
        for mount in filter(_is_own_written_volume, spec.template.mounts):
            options = spec.volume_options.get(mount.source)
            is_protected = options is not None and (options.backup is not None or options.replicas > 1)
            is_managed = spec.pin_to_data or mount.source in pinned_sources or mount.source in review.state.volumes
            if is_protected and not is_managed:
                message = (
                    f"the volume {mount.source} would not be backed up or replicated, because '{id_}' has "
                    "'pin_to_data: false': remove that setting, or the volume's 'backup' and 'replicas'"
                )
                yield AdmissionRefusal("volume-mode", SERVICES + id_, message, key="x-swarmlet.pin_to_data")


def check_other_stacks_writers(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a stack that begins to write to a volume which another stack also declares as its own.

    That is usually one file with a fixed `name` deployed twice, which would run two databases on the same files.
    """
    for id_, spec in _services_to_check(review):
        stack = stack_of(id_)
        for mount in filter(_is_own_written_volume, spec.template.mounts):
            writing_stacks = _find_writing_stacks(review.state, spec, mount.source)
            if writing_stacks and stack not in writing_stacks:
                message = (
                    f"'{id_}': another stack already writes to the volume {mount.source}: write another 'name', or "
                    "'external: true' if both can safely use the same files"
                )
                key = f"volumes.{mount.target}"
                yield AdmissionRefusal("volume-conflict", SERVICES + id_, message, RefusalKind.CONFLICT, key)


def _find_writing_stacks(state: ClusterState, spec: ServiceSpec, source: str) -> set[str]:
    """Return the stacks that write to a volume without declaring it `external`.

    Two services that both have `pin_to_data: false` do not conflict, so such a pair is ignored.
    """
    stacks = set[str]()
    for stored in state.services.values():
        service = stored.value
        if not spec.pin_to_data and not service.spec.pin_to_data:
            continue
        for mount in service.spec.template.mounts:
            if mount.source == source and _is_own_written_volume(mount):
                stacks.add(service.stack)
    return stacks


def has_new_written_volumes(review: AdmissionReview) -> bool:
    """Return whether a service begins to write to a volume.

    Such a change must be serialized with concurrent ones, or two stacks could both pass `check_other_stacks_writers`.
    """

    def written_sources(spec: ServiceSpec) -> set[str]:
        return {mount.source for mount in spec.template.mounts if _is_own_written_volume(mount)}

    for id_, spec in review.change.services.items():
        stored = review.state.services.get(id_)
        old_sources = written_sources(stored.value.spec) if stored else set()
        if written_sources(spec) - old_sources:
            return True
    return False


def _is_own_written_volume(mount: Mount) -> bool:
    """Return whether a mount is a writable named volume that is not declared `external`."""
    return mount.kind is MountKind.VOLUME and bool(mount.source) and not (mount.read_only or mount.is_external)


def _external_names(spec: ServiceSpec, mount: Mount) -> list[str]:
    """Return the names of the volumes that must exist for an `external` mount, for all possible replicas."""
    if spec.mode is ServiceMode.GLOBAL:
        return [SLOT_PLACEHOLDER.sub("0", mount.source)]  # all tasks of a global service have slot 0
    replica_count = spec.job.completions if spec.job else count_concurrent_tasks(spec)
    slots = range(1, max(1, replica_count) + 1)
    if SLOT_PLACEHOLDER.search(mount.source):
        return [SLOT_PLACEHOLDER.sub(str(slot), mount.source) for slot in slots]

    # The first replica uses the plain name. With one volume per replica, the others use `NAME~2`, `NAME~3` and so on.
    names = [mount.source]
    if spec.volume_mode is VolumeMode.PER_REPLICA and not mount.read_only:
        for slot in slots[1:]:
            names.append(f"{mount.source}~{slot}")
    return names


def _written_mounts(spec: ServiceSpec) -> list[Mount]:
    """Return the mounts whose data all replicas would write, unless `volume_mode` separates them."""
    mounts = []
    for mount in spec.template.mounts:
        # A mount without a source is anonymous, and one without a volume class holds no data that the cluster manages.
        is_written = mount.source and mount.volume_class and not mount.read_only
        # A name with `{{.Task.Slot}}` already gives each replica its own volume.
        if not is_written or SLOT_PLACEHOLDER.search(mount.source):
            continue
        # With `pin_to_data: false` the data is disposable, unless the volume is external or filled from the project.
        if spec.pin_to_data or mount.is_external or mount.seed:
            mounts.append(mount)
    return mounts


def _services_to_check(review: AdmissionReview) -> Iterator[tuple[ServiceId, ServiceSpec]]:
    """Yield the services with mounts that are new or deployed, or that get other mounts or more writers."""
    for id_, spec in review.change.services.items():
        if not spec.template.mounts:
            continue
        stored = review.state.services.get(id_)
        if stored is None or review.change.deployed_stack is not None:
            yield id_, spec
            continue
        old_spec = stored.value.spec
        has_other_mounts = old_spec.template.mounts != spec.template.mounts or old_spec.volume_mode != spec.volume_mode
        # Scaling from 0 to 1 does not count, because a single writer conflicts with no other.
        has_more_writers = count_concurrent_tasks(spec) > max(1, count_concurrent_tasks(old_spec))
        if has_other_mounts or has_more_writers:
            yield id_, spec


SELF_CONTAINED_RULES = (check_mount_targets, check_volume_mode, check_volume_declarations, check_volume_leases)
"""The rules that do not depend on which volumes exist."""
