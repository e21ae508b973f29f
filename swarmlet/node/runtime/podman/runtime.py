"""The `Runtime` implementation for Podman, using as few round trips as possible.

A start sets up the container's network first, and runs the program only once that is usable. A stop holds no worker
during the grace period: it signals, waits for the exit event and kills on timeout. Where an HTTP status is ambiguous,
the engine's message decides.
"""

import asyncio
import os
import secrets
import signal
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.node.account_files import list_declared_ids
from swarmlet.node.container_files import WritableLayer
from swarmlet.node.runtime.cgroups import UNIFIED, CgroupReader
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    LOOPBACK,
    NAME_SERVER_LABEL,
    NODE_LABEL,
    SERVICE_LABEL,
    TASK_LABEL,
    Container,
    ContainerEvent,
    ContainerFailed,
    ContainerId,
    ContainerSpec,
    ContainerState,
    ContainerUsage,
    ExecResult,
    HostResourcesExhausted,
    ImageCache,
    ImageCleanup,
    ImageDescription,
    ImageUnavailable,
    LogLine,
    NoSuchContainer,
    OnAddress,
    Pause,
    PeerLog,
    ProgramUnrunnable,
    RunDiagnostics,
    RuntimeUnavailable,
    devices_from_labels,
    health_check_from_labels,
    raise_if_resources_exhausted,
    staged_paths_from_labels,
)
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles
from swarmlet.node.runtime.listeners import is_listening
from swarmlet.node.runtime.podman import host_paths, images, rootless, short_names, substitutes
from swarmlet.node.runtime.podman.confinement import lower_limits, move_writable_layer
from swarmlet.node.runtime.podman.container_repairs import ContainerRepairer
from swarmlet.node.runtime.podman.container_spec import (
    add_to_pod,
    bridge_settings,
    container_payload,
    dns_settings,
    endpoints_from_labels,
    list_engine_volumes,
)
from swarmlet.node.runtime.podman.damage import DamageDetector
from swarmlet.node.runtime.podman.defaults import EngineHost, apply_container_defaults, list_unwanted_variables
from swarmlet.node.runtime.podman.docker_dns import DockerDnsRedirect
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.execs import ExecRunner
from swarmlet.node.runtime.podman.exit_reasons import ExitReasonTracker, parse_exec_failure
from swarmlet.node.runtime.podman.fences import NetworkFences
from swarmlet.node.runtime.podman.files import file_mounts
from swarmlet.node.runtime.podman.guard import LeaseGuards
from swarmlet.node.runtime.podman.image_checks import check_created_container
from swarmlet.node.runtime.podman.image_journal import ImageJournal
from swarmlet.node.runtime.podman.image_repairs import ImageRepairer
from swarmlet.node.runtime.podman.listing import LIST_TIMEOUT_S, ContainerLister
from swarmlet.node.runtime.podman.logs import container_log
from swarmlet.node.runtime.podman.network_rules import FirewallRuleRepairer
from swarmlet.node.runtime.podman.networks import BridgeNetworks
from swarmlet.node.runtime.podman.observer import ContainerObserver
from swarmlet.node.runtime.podman.peer_log import open_peer_log
from swarmlet.node.runtime.podman.pods import PodManager
from swarmlet.node.runtime.podman.pulled_images import PulledImages
from swarmlet.node.runtime.podman.pulls import ImagePuller
from swarmlet.node.runtime.podman.responses import ContainerSummary
from swarmlet.node.runtime.podman.state_cache import (
    ContainerObservation,
    observation_from_inspection,
    parse_container_state,
)
from swarmlet.node.runtime.podman.storage import EngineStorage
from swarmlet.node.runtime.podman.task_ipv6 import TaskIpv6, wait_for_cleanup
from swarmlet.node.runtime.podman.volumes import DirectorySetup, EngineVolumes
from swarmlet.node.runtime.podman.witnessed_exits import WitnessedExits
from swarmlet.node.runtime.processes import count_active_threads, is_container_process

if TYPE_CHECKING:
    from swarmlet.node.runtime.podman.sessions.serving import PodmanSessions

log = structlog.get_logger()

IMAGE_ID_DIGITS = 12
POD_LOST = "its pod's shared network was lost"
ENGINE_FILES = ("/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/etc/localtime", "/dev")
"""The paths that Podman mounts or writes in a container by itself."""
NO_SUBORDINATE_IDS_MESSAGES = ("enough available IDs", "enough unused IDs")
SUBORDINATE_IDS = "containers:2000000000:100000000"
"""The line that an error message suggests for /etc/subuid and /etc/subgid: user, first ID and number of IDs."""
KILL_TIMEOUT_S = 30.0
"""A container that survives SIGKILL this long is stuck in the kernel, and the call fails."""
BLOCKED_S = 20.0
"""If Podman answers pings but no request about one container for this long, that container is reported as hanging."""


class PodmanRuntime:
    """A `Runtime` that runs containers with Podman."""

    name = RUNTIME_NAME

    def __init__(
        self,
        socket_url: str,
        cluster: str,
        node_id: NodeId,
        state_dir: Path,
        workers: int = 4,
    ) -> None:
        """`state_dir` holds leases and mounted files, and belongs to this node alone."""
        self._cluster = cluster
        self._node_id = node_id
        self._engine = PodmanEngine(socket_url, workers, state_dir)
        self._image_names = short_names.ImageNameCache(self._engine)
        self._storage = EngineStorage(self._engine)
        detector = DamageDetector(self._engine, self._storage, f"{cluster}/{node_id}", state_dir)
        pulled = PulledImages(self._engine, state_dir / "pulled-images.json")
        journal = ImageJournal(self._storage, state_dir / "image-journal.json")
        self._repairer = ImageRepairer(
            self._engine, self._storage, journal, pulled, detector, self._is_ours, self.remove
        )
        self.puller = ImagePuller(self._engine, pulled, journal, self._repairer, state_dir)
        self._substitutes_dir = state_dir / "substitutes"
        self._execs = ExecRunner(self._engine)
        self._sessions: PodmanSessions | None = None

        self._leases = LeaseFiles(state_dir / LEASES_DIR)
        self._guards = LeaseGuards(self._leases, state_dir / LEASES_DIR)
        self._fences = NetworkFences(self._leases, state_dir / "fences.json")

        self._pods = PodManager(self._engine, cluster, node_id)
        self._container_repairer = ContainerRepairer(
            self._engine, self._pods, detector, self._repairer, self._is_ours, self.remove
        )
        self._volumes = EngineVolumes(self._engine, f"{cluster}/{node_id}")
        self._directories = DirectorySetup(self._engine, f"{cluster}/{node_id}")
        self._host: EngineHost | None = None
        self._port_forwards: dict[int, tuple[ContainerId, int]] = {}
        """The container and target port last seen behind each forwarded host port (`rootless`)."""

        self._cgroup_manager: str | None = None
        self._cgroups = CgroupReader()
        self._exit_reasons = ExitReasonTracker(self._engine, self._cgroups)
        self._dns_redirect = DockerDnsRedirect()
        self._observer = ContainerObserver(
            self._engine,
            self._exit_reasons,
            self._is_ours,
            cluster,
            self._on_container_started,
            WitnessedExits(state_dir / "exits"),
        )

        self._networks = BridgeNetworks(self._engine)
        self._ipv6 = TaskIpv6()
        self._network_rules = FirewallRuleRepairer(self._engine, self._pods, self._running_container_addresses)
        self._lister = ContainerLister(self._engine, [f"{CLUSTER_LABEL}={cluster}", f"{NODE_LABEL}={node_id}"])
        self._hanging_containers: set[ContainerId] = set()
        """The containers about which Podman has not answered for `BLOCKED_S`."""

    async def ping(self) -> None:
        """Check that Podman responds."""
        await self._engine.ping()

    async def ensure_image(self, source: ImageProvider, image: str, policy: PullPolicy = PullPolicy.MISSING) -> str:
        """Pull an image if the policy requires it, and return its digest ("" if not pulled)."""
        local_name, digest = await self.puller.ensure_present(source, image, policy)
        self._image_names.remember(image, local_name)
        return digest

    async def ensure_signed_image(self, source: ImageProvider, image: str, key_pem: str) -> None:
        """Ensure that the image is present and its signature verified on this host."""
        await self.puller.verify_signature(source, image, key_pem)
        await self.ensure_image(source, image)

    async def check_engine(self, image: str) -> None:
        """Check that a local image is intact, and that Podman can set up a container. Raises `EngineDamaged`."""
        await self._repairer.check_engine()
        await self._repairer.check_image(await self._image_names.resolve(image))

    async def maintain_storage(self) -> Sequence[str]:
        """Make the images durable, remove any that a power cut may have damaged, and return the remaining problems."""
        return await self._repairer.maintain()

    async def remove_unused_images(self, needed: Callable[[], Collection[str]], cleanup: ImageCleanup) -> int:
        """Remove old images that this runtime pulled, except those that `needed` names. Return their number."""
        return await self.puller.pulled.remove_unused(needed, cleanup)

    async def describe_image(self, image: str) -> ImageDescription:
        """Return the HEALTHCHECK, the volumes, the variables and the command of a local image."""
        try:
            details = await self._engine.inspect_image(await self._image_names.resolve(image))
        except EngineRefused as refused:
            raise ImageUnavailable(image, str(refused)) from None
        health_check = images.parse_image_health_check(details)
        return ImageDescription(
            health_check=health_check,
            volumes=tuple(details.volumes),
            environment=tuple(details.environment),
            entrypoint=tuple(details.entrypoint),
            command=tuple(details.command),
        )

    async def chown_to_user(self, directory: str, template: TaskTemplate) -> None:
        """Give a directory and all its files to the user that a container of the template runs as."""
        try:
            host = await self._detect_host()
            template = template.model_copy(update={"image": await self._image_names.resolve(template.image)})
            await self._directories.chown(directory, template, host.limits)
        except EngineRefused as refused:
            raise ContainerFailed(str(refused)) from None

    async def _detect_host(self) -> EngineHost:
        """Return the properties of Podman's host, detecting them on first use. Raises `EngineRefused`."""
        self._host = self._host or await EngineHost.detect(self._engine)
        return self._host

    async def remove_disposable_volumes(self, keep: Collection[str]) -> None:
        """Remove the named volumes without a device that were created for this node's tasks, except `keep`."""
        try:
            await self._volumes.remove_disposable(keep)
        except EngineRefused as refused:
            raise ContainerFailed(str(refused)) from None

    async def create(self, spec: ContainerSpec) -> ContainerId:
        """Create a container, along with its network, pod and volumes, without starting it."""
        try:
            with self._guards.issue_ticket(spec.task) if spec.template.needs_lease else nullcontext():
                return await self._create(spec)
        except OSError as error:
            raise HostResourcesExhausted(f"a task's files can't be written: {error.strerror}") from None

    async def _create(self, spec: ContainerSpec) -> ContainerId:
        """Build a container's request, prepare its network and volumes, and create it."""
        mounts = file_mounts(spec)
        if spec.template.needs_lease:
            mounts = [*mounts, self._guards.describe_ticket(spec.task)]
        try:
            host = await self._detect_host()
            image = await self._image_names.resolve(spec.template.image)
            image_details = await self._engine.inspect_image(image)
            # Always name the user: Podman gives root its supplementary groups only if the user is set explicitly.
            user = spec.template.user or image_details.user or "0"
            template_with_user = spec.template.model_copy(update={"user": user})
            spec = replace(spec, template=apply_container_defaults(template_with_user, host.limits))
            spec = lower_limits(spec, host.limits)

            # Build the request. A pod's member gets its network sysctls from the pod instead.
            network = await self._networks.ensure_network(spec.network.subnet)
            payload = container_payload(spec, self._cluster, self._node_id, network, mounts)
            payload |= {"image": image, "unsetenv": list_unwanted_variables(spec.template, image_details.environment)}
            payload = rootless.add_port_forwards(payload, spec) if host.is_rootless else payload
            is_bridged = "Networks" in payload
            if is_bridged and not spec.pod:
                payload["sysctl"] = {
                    **self._networks.sysctls(network, spec.template.options),
                    **payload.get("sysctl", {}),
                }
            if spec.template.options.extra_hosts:
                extra_hosts = await self._networks.extra_hosts(spec.template.options, network)
                payload["hostadd"] = [*extra_hosts, *payload.get("hostadd", ())]

            # Create the volumes, and fill each empty one with the image's files at its target, as Docker does.
            await self._volumes.ensure(list_engine_volumes(spec))
            template = spec.template.model_copy(update={"image": payload["image"]})
            for mount in spec.template.mounts:
                if mount.target in spec.volume_dirs and mount.copies_from_image:
                    await self._directories.populate(spec.volume_dirs[mount.target], mount, template, host.limits)
                # Docker also fills a volume whose `device` is an empty host directory. With rootless Podman this is
                # skipped, because the agent cannot see the staged mount of that directory.
                is_staged_volume = mount.kind is MountKind.VOLUME and mount.target in spec.staged_paths
                if is_staged_volume and mount.copies_from_image and not host.is_rootless:
                    await self._directories.populate(
                        spec.staged_paths[mount.target].source, mount, template, host.limits
                    )

            if spec.template.command == () and spec.template.entrypoint is None:
                # The engine honours an empty command only if the entrypoint is given explicitly.
                payload["entrypoint"] = list(image_details.entrypoint)
            try:
                container_id = await self._create_with_mount_sources(payload, spec, network)
            except EngineRefused as refused:
                if "already in use" not in str(refused):
                    raise
                # The task already has a container, for example from a call that timed out. Do not create a second one.
                if await self._belongs_to_task(spec.name, spec.task):
                    raise ContainerFailed(str(refused)) from None
                # The name belongs to an unrelated container or to leftovers in Podman's storage. Neither is ours to
                # remove, so use the name with a random suffix.
                log.warning("container_name_taken", name=spec.name, task=spec.task, reason=str(refused))
                container_id = await self._create_with_mount_sources(
                    {**payload, "name": f"{spec.name}-{secrets.token_hex(3)}"}, spec, network
                )
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            with suppress(ContainerFailed, ImageUnavailable):  # the refusal says more than a failure to examine it
                await self._repairer.check_after_refusal(await self._image_names.resolve(spec.template.image))
            raise ContainerFailed(_describe_create_failure(spec, str(refused))) from None

        # Record the new container, so that it is known even if Podman's list call hangs.
        self._observer.state_cache.observe(ContainerObservation(container_id, spec.task, ContainerState.CREATED))
        self._lister.known_containers[container_id] = ContainerSummary.model_construct(
            id=container_id, labels=payload["labels"], image=payload["image"]
        )
        return container_id

    async def _create_with_mount_sources(
        self, payload: dict[str, Any], spec: ContainerSpec, network: str
    ) -> ContainerId:
        """Create the container, first creating missing bind sources, which the engine reports one at a time."""
        # Each attempt can reveal one missing source, so there is at most one retry per mount.
        for _ in spec.template.mounts:
            try:
                return await self._create_once(payload, spec, network)
            except EngineRefused as refused:
                missing_mount = host_paths.find_missing_mount(spec.template.mounts, str(refused))
                if missing_mount is not None and missing_mount.has_substitute:
                    payload = await self._substitute_source(payload, missing_mount)
                elif missing_mount is not None and missing_mount.may_create_source_directory:
                    await asyncio.to_thread(host_paths.create_mount_source, missing_mount)
                else:
                    raise
        return await self._create_once(payload, spec, network)

    async def _substitute_source(self, payload: dict[str, Any], mount: Mount) -> dict[str, Any]:
        """Return a request in which a missing source is replaced."""
        source = await asyncio.to_thread(
            substitutes.provide_substitute, mount, self._substitutes_dir, self._engine.socket_path
        )
        mounts = [
            other | {"source": source} if other["source"] == mount.source else other for other in payload["mounts"]
        ]
        return payload | {"mounts": mounts}

    async def _create_once(self, payload: dict[str, Any], spec: ContainerSpec, network: str) -> ContainerId:
        """Send one request to create the container, after creating its pod if it needs one."""
        if not spec.pod:
            return await self._engine.create_container(payload)
        pod_settings = {
            **dns_settings(spec),
            "sysctl": self._networks.sysctls(network, spec.template.options),
            **bridge_settings(network, spec),
        }
        async with self._pods.ensure_pod(spec.pod, network, pod_settings) as name:
            return await self._engine.create_container(add_to_pod(payload, name))

    async def _belongs_to_task(self, name: str, task: TaskId) -> bool:
        """Return whether the container with this name belongs to this task."""
        try:
            labels = (await self._engine.inspect_container(name)).labels
        except NoSuchContainer:
            return False
        return self._is_ours(labels) and labels.get(TASK_LABEL) == task

    async def start(
        self, container_id: ContainerId, staged_targets: Collection[str] = (), on_address: OnAddress = None
    ) -> Container | None:
        """Start a container. If Podman refuses, remove what is damaged and raise `EngineDamaged`, if anything is."""
        try:
            return await self._start(container_id, staged_targets, on_address)
        except EngineRefused as refused:
            raise_if_resources_exhausted(str(refused))
            with suppress(ContainerFailed):  # the refusal says more than a failure to examine it
                await self._container_repairer.check_after_refusal(container_id)
            if failure := parse_exec_failure(str(refused)):
                exit_code, reason = failure
                raise ProgramUnrunnable(reason, exit_code) from None
            raise

    async def _start(
        self, container_id: ContainerId, staged_targets: Collection[str], on_address: OnAddress
    ) -> Container | None:
        """Start a container, checking its image and making it durable before the first run."""
        observation = self._observer.state_cache.last_observation(container_id)
        if observation is None:
            observation = await self._observer.refresh(container_id)
        if observation.abandoned:
            # The container's process and monitor are gone, but the engine believes that it is running and will never
            # start it again. `NoSuchContainer` makes the caller create a new container.
            await self.remove(container_id)
            raise NoSuchContainer(container_id)
        labels = await self._read_labels(container_id)
        if not observation.running and staged_paths_from_labels(labels).keys() != set(staged_targets):
            # A "staged" host path is mounted indirectly, so that no task can swap it for a symbolic link. The set of
            # such paths has changed. A container's mounts are fixed, so it must be created again.
            await self.remove(container_id)
            raise NoSuchContainer(container_id)

        await self._container_repairer.check_before_restart(observation)
        host_paths.restore_runtime_directories(source for _target, source in observation.paths)
        if observation.started_at is None:
            inspected = await check_created_container(self._engine, container_id)
            self._lister.known_containers[container_id] = inspected.to_summary()  # now with its image's id
            await move_writable_layer(inspected)
            # So a power cut can damage only a container that has never run, and recreating that loses nothing.
            await self._storage.sync()
        self._exit_reasons.record_start_request(container_id)
        if self._guards.is_leased(observation.task):
            if not await self._prepare_guard(observation, on_address):
                return None
        elif labels.get(NAME_SERVER_LABEL) or self._ipv6.is_available():
            await self._prepare_network(observation, on_address)
        await self._engine.start_container(container_id)

        await self._networks.pin_bridge_macs()
        try:
            observation = await self._observer.refresh(container_id)
        except ContainerFailed as error:
            raise RuntimeUnavailable(
                RUNTIME_NAME, f"the container started, but inspecting it failed: {error}"
            ) from None
        summary = self._lister.known_containers.get(container_id)
        return self._to_container(summary, observation) if summary and observation.running else None

    async def _read_labels(self, container_id: ContainerId) -> Mapping[str, str]:
        """Return a container's labels, without calling the engine if it has been listed."""
        container = self._lister.known_containers.get(container_id) or await self._engine.inspect_container(
            container_id
        )
        return container.labels

    async def _prepare_guard(self, last_run: ContainerObservation, on_address: OnAddress) -> bool:
        """Set up a leased container, and guard it before its program runs. Return False if it has no lease."""
        try:
            with self._guards.issue_ticket(last_run.task):
                container = await self._prepare_network(last_run, on_address)
        except OSError as error:
            raise HostResourcesExhausted(f"a task's files can't be written: {error.strerror}") from None
        try:
            is_guarded = await asyncio.to_thread(self._guards.start, container)
        except ContainerFailed:
            await self._engine.abandon_start(container.id)
            raise
        if not is_guarded:
            await self._engine.abandon_start(container.id)
            await self._observer.refresh(container.id)
        return is_guarded

    async def _prepare_network(self, last_run: ContainerObservation, on_address: OnAddress) -> ContainerObservation:
        """Set up a container's network before its program runs, since the first instruction may need it."""
        container_id = last_run.id
        if last_run.started_at is not None:
            await wait_for_cleanup(await self._engine.inspect_container(container_id))
        await self._engine.init_container(container_id)  # creates its network, but does not run the program yet
        await self._networks.pin_bridge_macs()
        container = observation_from_inspection(await self._engine.inspect_container(container_id))
        if self._ipv6.is_available():
            await self._ipv6.prepare(container)
        await self._dns_redirect.prepare(container)
        if on_address is not None and container.name_server and container.address:
            await on_address(container.address)
        return container

    async def stop(self, container_id: ContainerId, grace_s: float) -> None:
        """Send the stop signal, then SIGKILL after `grace_s`, and wait for the exit."""
        is_hanging = container_id in self._hanging_containers and self._engine.unresponsive_s(container_id) > 0
        if is_hanging and (last_observation := self._observer.state_cache.last_observation(container_id)):
            # Podman hangs on this container and would never deliver a signal, so kill its process directly.
            await asyncio.to_thread(_signal_process, last_observation, signal.SIGKILL)
        observation = await self._observer.refresh(container_id)
        if not observation.running:
            return

        if grace_s > 0:
            # A program that is told to stop may exit with 0 although its work is unfinished. So the stop is recorded
            # first: in memory for this agent, and on disk for a restarted one.
            self._exit_reasons.record_stop_signal(container_id, observation.stop_signal)
            await self._observer.record_stop(observation)
            await self.send_signal(container_id, observation.stop_signal)
            if await self._observer.wait_for_exit(container_id, grace_s):
                return

        self._exit_reasons.record_stop_signal(container_id, signal.SIGKILL)
        await self.send_signal(container_id, signal.SIGKILL)
        if not await self._observer.wait_for_exit(container_id, KILL_TIMEOUT_S):
            raise ContainerFailed(f"container {container_id[:12]} did not exit within {KILL_TIMEOUT_S:g} s of SIGKILL")

    async def find_writable_layer(self, container_id: ContainerId) -> WritableLayer:
        """Return the directory in which the storage driver keeps a container's own files."""
        inspected = await self._engine.inspect_container(container_id)
        directory = Path(inspected.upper_dir) if inspected.upper_dir else None
        mount_targets = {*ENGINE_FILES, *(mount.destination for mount in inspected.mounts)}
        return WritableLayer(
            directory,
            mount_targets,
            service=inspected.labels[SERVICE_LABEL],
            task=inspected.labels[TASK_LABEL],
            image_directories=[Path(path) for path in inspected.lower_dirs.split(":") if path],
            declared_ids=list_declared_ids(inspected.user, inspected.environment),
        )

    async def remove(self, container_id: ContainerId) -> None:
        """Kill and remove a container, and its pod if that becomes empty."""
        # The observation names the container's pod. It is saved now, because the cache forgets a removed container.
        observation = self._observer.state_cache.last_observation(container_id)
        self._container_repairer.forget(container_id)
        self._dns_redirect.forget(container_id)
        with suppress(NoSuchContainer):
            try:
                await self.stop(container_id, grace_s=0)
            except ContainerFailed:
                # Stopping fails for a half-removed container, which the engine cannot inspect but can still delete. So
                # continue, unless the container was last seen running.
                last_observation = self._observer.state_cache.last_observation(container_id)
                if last_observation is not None and last_observation.running:
                    raise
            observation = self._observer.state_cache.last_observation(container_id) or observation
            await self._delete(container_id)
            await self._observer.refresh(container_id)  # finds the container gone, and records its removal
        if observation is not None and observation.pod:
            await self._pods.on_container_removed(observation.pod)

    async def _delete(self, container_id: ContainerId) -> None:
        """Delete a container. A container that has lost its monitor (conmon) or its network may need a second call."""
        try:
            await self._engine.remove_container(container_id)
        except ContainerFailed as refused:
            log.info("podman.removal_refused", container=container_id, reason=str(refused))
            await self._engine.remove_container(container_id, with_dependents=True)  # includes debug containers

    async def list(self) -> list[Container]:
        """List this node's containers, after cleaning up empty and broken pods."""
        try:
            async with asyncio.timeout(LIST_TIMEOUT_S):
                await self._pods.remove_empty_pods()
                await self._kill_disconnected_members()
        except (ContainerFailed, NoSuchContainer, TimeoutError) as error:
            log.warning("podman.pod_state_unknown", reason=str(error) or "timed out")

        # None means that Podman's list call hangs.
        if (summaries := await self._lister.list_containers()) is None:
            return [*await self._inspect_known_containers()]

        self._hanging_containers = set()
        own_summaries = [summary for summary in summaries if self._is_ours(summary.labels)]
        listed_ids = {ContainerId(summary.id) for summary in own_summaries}
        # A known container that is not listed is inspected only to update the cache, and adds nothing to the result.
        vanished_ids = self._observer.state_cache.container_ids() - listed_ids
        containers = await asyncio.gather(
            *(self._container_from_summary(summary) for summary in own_summaries),
            *(self._refresh_unlisted(container_id) for container_id in vanished_ids),
        )
        return [container for container in containers if container is not None]

    async def _inspect_known_containers(self) -> Sequence[Container]:
        """Inspect the known containers one by one, as a substitute for a list call that hangs.

        A container on which Podman hangs is described by its last observation.
        """
        await self._engine.ping()
        await self._observer.refresh_all(LIST_TIMEOUT_S)
        observations = self._observer.state_cache.observations()
        self._hanging_containers = {
            observation.id for observation in observations if self._engine.unresponsive_s(observation.id) >= BLOCKED_S
        }
        containers = []
        for observation in observations:
            if summary := self._lister.known_containers.get(observation.id):
                containers.append(self._to_container(summary, observation))
        return containers

    def events(self) -> AsyncGenerator[ContainerEvent, None]:
        """Stream container starts and exits, with RESYNC first and after each gap."""
        self._observer.start_following_events()
        return self._observer.fanout.subscribe()

    def logs(
        self, container_id: ContainerId, tail: int | None, follow: bool, pause: Pause = None
    ) -> AsyncGenerator[LogLine, None]:
        """Stream a container's log lines."""
        return container_log(self._engine, self._observer, container_id, tail, follow, pause)

    async def read_diagnostics(self, container_id: ContainerId) -> RunDiagnostics:
        """Return diagnostic data for a container without calling the engine."""
        return await self._exit_reasons.read_diagnostics(self._observer.state_cache.last_observation(container_id))

    async def execute(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        """Run a command in a running container and return its exit code and output."""
        return await self._execs.run(container_id, argv, timeout_s)

    def sessions(self, image_source: ImageProvider, folder: Path) -> "PodmanSessions":
        """Return the handler for exec, attach, debug and copy sessions, creating it on first use."""
        from swarmlet.node.runtime.podman.sessions.serving import PodmanSessions

        self._sessions = self._sessions or PodmanSessions(
            self, image_source, self._engine, self._observer, self._execs, self._directories, folder
        )
        return self._sessions

    @property
    def engine(self) -> PodmanEngine:
        """The client of Podman's API, for containers that are not tasks."""
        return self._engine

    async def is_listening_on_port(self, container_id: ContainerId, port: int) -> bool:
        """Return whether this container is the one listening on a host port."""
        # With rootless Podman a forwarder listens on the host port, so look in the container's own namespace.
        owner, target = self._port_forwards.get(port, (None, 0))
        if owner == container_id and (observation := self._observer.state_cache.last_observation(container_id)):
            return await asyncio.to_thread(rootless.is_listening_in_namespace, observation.pid, target)
        return await asyncio.to_thread(is_listening, port, lambda pid: is_container_process(container_id, pid))

    async def find_cgroup_manager(self) -> str:
        """Return `systemd` or `cgroupfs`, or an empty string for rootless Podman."""
        if self._cgroup_manager is None:
            info = await self._engine.info()
            self._cgroup_manager = "" if info.is_rootless else info.manager
        return self._cgroup_manager

    async def open_peer_log(self, container_id: ContainerId) -> PeerLog:
        """Open the log of a container that runs, or that waits in `on_address`."""
        return open_peer_log(observation_from_inspection(await self._engine.inspect_container(container_id)))

    async def find_freezer_cgroup(self, container_id: ContainerId) -> Path | None:
        """Return the cgroup that freezes a running container, without calling the engine."""
        if (observation := self._observer.state_cache.last_observation(container_id)) is None:
            return None
        folders = await asyncio.to_thread(self._cgroups.find_directories, observation.pid, observation.id)
        return folders.get("freezer") or folders.get(UNIFIED)

    async def usage(self, *, with_io: bool = False) -> dict[TaskId, ContainerUsage]:
        """Read each running container's CPU and memory usage from its cgroup."""
        running = [container for container in self._observer.state_cache.observations() if container.running]
        usages = await asyncio.to_thread(
            lambda: [self._cgroups.read_usage(container.pid, container.id, with_io=with_io) for container in running]
        )
        return {container.task: usage for container, usage in zip(running, usages, strict=True) if usage is not None}

    async def count_active_threads(self, tasks: Collection[TaskId]) -> int:
        """Count the threads of some tasks that run, or wait for a CPU or a disk."""
        thread_ids = []
        for container in list(self._observer.state_cache.observations()):
            if container.running and container.task in tasks:
                thread_ids += await asyncio.to_thread(self._cgroups.list_threads, container.pid, container.id)
        return await asyncio.to_thread(count_active_threads, thread_ids)

    async def image_cache(self) -> ImageCache:
        """List the local images."""
        names: list[str] = []
        for image in await self._engine.list_images():
            names += image.names
        return ImageCache(tuple(names))

    async def repair_firewall_rules(self) -> bool:
        """Restore Podman's firewall rules if they were removed, and return whether they were. Also reconcile IPv6."""
        was_restored = await self._network_rules.restore_rules()
        await self._ipv6.reconcile(
            container for container in self._observer.state_cache.observations() if container.running
        )
        return was_restored

    def move_fences(self) -> None:
        """Make the kernel cut off each leased task's network when its stored lease ends. Does not block."""
        self._guards.replace_missing(self._observer.state_cache.observations())
        self._fences.update(self._observer.state_cache.observations())

    def _on_container_started(self, observation: ContainerObservation) -> None:
        self._dns_redirect.on_container_started(observation)
        self.move_fences()

    def _running_container_addresses(self) -> Collection[str]:
        """Return the IPs of running containers on Podman networks."""
        observations = self._observer.state_cache.observations()
        return [
            container.address
            for container in observations
            if container.running and container.address not in ("", LOOPBACK)
        ]

    async def close(self) -> None:
        """Disconnect from Podman. Containers keep running."""
        if self._sessions is not None:
            await self._sessions.close()
        await self._execs.close()
        await self._lister.close()
        await self._observer.close()
        self._dns_redirect.close()
        self._ipv6.close()
        self._fences.close()
        self._guards.close()
        await self._engine.close()

    def _is_ours(self, labels: Mapping[str, str]) -> bool:
        return labels.get(CLUSTER_LABEL) == self._cluster and labels.get(NODE_LABEL) == self._node_id

    async def send_signal(self, container_id: ContainerId, number: int) -> None:
        """Signal a container's main process, directly if the engine fails to. Does nothing if it has exited."""
        try:
            await self._engine.kill_container(container_id, number)
        except ContainerFailed as refused:
            observation = await self._observer.refresh(container_id)
            if observation.running and not await asyncio.to_thread(_signal_process, observation, number):
                raise refused from None

    async def _kill_disconnected_members(self) -> None:
        """Kill the pod members that have lost their pod's network, so that they are restarted with a new one."""
        members = [member for member in self._observer.state_cache.observations() if member.running and member.pod]
        for member in await self._pods.find_disconnected_members(members):
            log.warning("podman.pod_network_lost", task=member.task, pod=member.pod)
            self._exit_reasons.record_kill_reason(member.id, POD_LOST)
            await self.send_signal(member.id, signal.SIGKILL)

    async def _container_from_summary(self, summary: ContainerSummary) -> Container | None:
        """Convert a list entry to a `Container`, taking its address from the last observation."""
        container_id = ContainerId(summary.id)
        task = TaskId(summary.labels[TASK_LABEL])
        observation = self._observer.state_cache.last_observation(container_id)
        state = parse_container_state(summary.state)
        is_up_to_date = self._observer.state_cache.matches_listing(container_id, state, summary.started_at)
        if observation is None or not is_up_to_date:
            try:
                observation = await self._observer.refresh(container_id)
            except NoSuchContainer:
                return None
            except ContainerFailed as error:
                log.warning("podman.container_state_unknown", container=container_id, reason=str(error))
                # After a reboot, Podman 4 reports even a container that has run as "created".
                if state is ContainerState.CREATED and summary.started_at > 0:
                    state = ContainerState.EXITED
                observation = observation or ContainerObservation(
                    container_id, task, state, started_at=float(summary.started_at)
                )
        return self._to_container(summary, observation)

    def _to_container(self, summary: ContainerSummary, observation: ContainerObservation) -> Container:
        """Combine a list entry and an observation into a `Container`, and remember its rootless port forwards."""
        container_id = ContainerId(summary.id)
        task = TaskId(summary.labels[TASK_LABEL])
        # A rootless container is reached through forwarded loopback ports. `forwarded` is None for any other.
        forwarded = rootless.forwarded_endpoints(summary.labels) if observation.running else None
        self._port_forwards |= {endpoint.port: (container_id, endpoint.target_port) for endpoint in forwarded or ()}

        endpoints: tuple[Endpoint, ...] = ()
        if observation.running:
            endpoints = forwarded or endpoints_from_labels(observation.address, summary.labels)
        has_own_address = observation.running and observation.address != LOOPBACK and forwarded is None
        return Container(
            id=container_id,
            task=task,
            state=observation.state,
            exit_code=observation.exit_code,
            started_at=observation.started_at,
            endpoints=endpoints,
            image=summary.image,
            address=observation.address if has_own_address else "",
            devices=devices_from_labels(summary.labels),
            image_check=health_check_from_labels(summary.labels),
            image_id=summary.image_id.removeprefix("sha256:")[:IMAGE_ID_DIGITS],
            exit_reason=observation.exit_reason,
            blocks_engine=container_id in self._hanging_containers,
        )

    async def _refresh_unlisted(self, container_id: ContainerId) -> None:
        """Refresh a container missing from the list: it was either removed or created after the listing."""
        with suppress(NoSuchContainer, ContainerFailed):
            await self._observer.refresh(container_id)


def _signal_process(observation: ContainerObservation, number: int) -> bool:
    """Signal a container's main process directly, bypassing Podman, and return whether that succeeded."""
    if not is_container_process(observation.id, observation.pid):
        return False
    try:
        os.kill(observation.pid, number)
    except OSError:
        return False
    return True


def _describe_create_failure(spec: ContainerSpec, message: str) -> str:
    """Return Podman's error for a failed creation, with advice added if the cause is a known one."""
    lacks_subordinate_ids = any(marker in message for marker in NO_SUBORDINATE_IDS_MESSAGES)
    if spec.template.options.security.private_userns and lacks_subordinate_ids:
        return f"{message}: for userns_mode: auto, add {SUBORDINATE_IDS} to this node's /etc/subuid and /etc/subgid"
    missing_mount = host_paths.find_missing_mount(spec.template.mounts, message)
    if missing_mount is None:
        return message
    return host_paths.describe_missing_source(missing_mount.source, missing_mount.target)
