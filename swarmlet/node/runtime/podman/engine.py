"""The Podman operations that the runtime uses, as coroutines over podman-py.

Each operation is one request. It uses podman-py's typed API where that is correct, and podman-py's HTTP client
(`client.api`) where it is not; a comment then gives the reason. A handle made from an id alone avoids the
inspection that `get` costs. Long-lived responses are in `streams.py`.
"""

import asyncio
import base64
import json
import os
import socket
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote
from weakref import WeakValueDictionary

from podman import PodmanClient
from podman.api.client import APIResponse
from podman.domain.containers import Container
from podman.domain.manager import PodmanResource
from podman.domain.pods import Pod as PodHandle

from swarmlet._util import strict_paths
from swarmlet._util.shared_call import SharedCall
from swarmlet.node.runtime.interface import ContainerFailed, ContainerId, HostResourcesExhausted, RuntimeUnavailable
from swarmlet.node.runtime.podman.client import socket_path_of
from swarmlet.node.runtime.podman.client_pool import PodmanClientPool, RequestConcurrencyClass
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, EngineRefused
from swarmlet.node.runtime.podman.host_config import (
    SIGNALS_DENIED,
    TASK_PROFILE,
    SpecOverrides,
    needs_task_profile,
    write_seccomp_profile,
)
from swarmlet.node.runtime.podman.responses import (
    ContainerInspection,
    ContainerSummary,
    CreatedObjectId,
    EngineInfo,
    EngineVolume,
    ExecInspection,
    Image,
    ImageDetails,
    ImageRemoval,
    ListedNetwork,
    Pod,
    ResponseT,
    parse_response,
    validate_response,
)
from swarmlet.node.runtime.podman.streams import EngineStreams

ENVIRONMENT_PROBE_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = 60.0
"""Starting a container on a busy disk takes seconds, not a minute."""
PING_TIMEOUT_S = 10.0
_UCRED = struct.Struct("3i")
"""The pid, uid and gid of a Unix socket's peer (`struct ucred` in unix(7))."""

T = TypeVar("T")


class PodmanEngine:
    """An async client for the API of one Podman service.

    Operations raise `EngineRefused` for an error response, `UnexpectedResponse` for one of an unknown form, and
    `RuntimeUnavailable` if there is none. Those that take a `container` (an id, a prefix of one, or a name) raise
    `NoSuchContainer` if it does not exist. An operation continues when its caller is cancelled.
    """

    def __init__(self, socket_url: str, workers: int, state_dir: Path | None = None) -> None:
        """`workers` is the number of containers that are created, initialised or removed at the same time.

        `state_dir` holds the containers' seccomp profile. Without it they get the engine's.
        """
        self._state_dir = state_dir
        self._spec_overrides: SpecOverrides | None = None
        self._overrides_lock = asyncio.Lock()
        self.socket_path = socket_path_of(socket_url)
        self.streams = EngineStreams(self.socket_path)
        self._pool = PodmanClientPool(self.socket_path, workers)
        self._shared_reads: WeakValueDictionary[str, SharedCall[Any]] = WeakValueDictionary()
        """The reads in progress that replicas make at the same time, by path."""

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self._pool.is_closed

    async def close(self) -> None:
        """End the streams at once, and wait for running operations until their deadlines."""
        await asyncio.gather(self._pool.close(), self.streams.close())

    def unresponsive_s(self, container: str) -> float:
        """Return for how long Podman has been slow to respond about a container, or 0."""
        return self._pool.unresponsive_s(container)

    # The service

    async def ping(self) -> None:
        """Check that Podman responds, without queueing behind other operations."""
        is_ok = await self._pool.run(
            RequestConcurrencyClass.PING, "a ping", lambda client: client.ping(), PING_TIMEOUT_S
        )
        if not is_ok:
            raise RuntimeUnavailable(RUNTIME_NAME, "it responds to a ping with an error")

    async def info(self) -> EngineInfo:
        """Return Podman's cgroup and rootless settings."""
        return await self._read("describe the host", lambda client: validate_response(EngineInfo, client.system.info()))

    def shares_pid_namespace(self) -> bool:
        """Return whether Podman's pids are valid in our /proc. They are not if it runs in a container or VM. Blocks."""
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.settimeout(CALL_TIMEOUT_S)
                probe.connect(self.socket_path)
                pid, _uid, _gid = _UCRED.unpack(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
            return pid > 0 and Path(f"/proc/{pid}/ns/pid").samefile("/proc/self/ns/pid")
        except OSError:
            return False

    def read_environment(self) -> dict[str, str]:
        """Return the variables of Podman's service, or none if they cannot be read. Blocks."""
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.settimeout(ENVIRONMENT_PROBE_TIMEOUT_S)
                # Under socket activation the peer is systemd, so ask the kernel which process writes the response.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
                probe.connect(self.socket_path)
                probe.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
                _data, control_messages, _flags, _address = probe.recvmsg(1024, socket.CMSG_SPACE(_UCRED.size))
                [(_level, _type, credentials)] = control_messages
            pid, _uid, _gid = _UCRED.unpack(credentials)
            variables = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes())
        except (OSError, ValueError):
            return {}
        return dict(variable.split("=", 1) for variable in variables.split("\0") if "=" in variable)

    # Containers

    async def list_containers(self, labels: Sequence[str], id_prefix: str = "") -> list[ContainerSummary]:
        """List the containers, running or not, that have all these `key=value` labels."""
        # The filters are passed as a list, because podman-py's dictionary form cannot repeat the key `label`.
        filters = [f"label={label}" for label in labels]
        if id_prefix:
            filters.append(f"id=^{id_prefix}")
        return await self._read(
            "list containers",
            lambda client: _validate_rows(
                ContainerSummary, client.containers.list(all=True, sparse=True, filters=filters)
            ),
        )

    async def list_storage_containers(self) -> list[ContainerSummary]:
        """List the containers that are in Podman's storage but not in its database, such as those of builds."""

        def list_all(client: PodmanClient) -> list[ContainerSummary]:
            # The raw API is used because podman-py's `containers.list` drops `external`.
            response = client.api.get("/containers/json", params={"all": True, "external": True})
            response.raise_for_status()
            return [validate_response(ContainerSummary, row) for row in response.json()]

        containers = await self._read("list containers", list_all)
        return [container for container in containers if container.state.lower() == "storage"]

    async def inspect_container(self, container: str) -> ContainerInspection:
        """Return a container's configuration and state."""
        return await self._read(
            "inspect a container",
            lambda client: validate_response(ContainerInspection, _container_handle(client, container).inspect()),
            container,
        )

    async def create_container(self, spec: Mapping[str, Any]) -> ContainerId:
        """Create a container from a libpod SpecGenerator, and return its id."""
        async with self._overrides_lock:
            self._spec_overrides = self._spec_overrides or await self._detect_overrides()
        spec = self._spec_overrides.apply(spec)
        # The raw API is used because podman-py's `containers.create` silently drops `entrypoint=[]` and mount options
        # such as `noexec`, rejects fields such as `base_hosts_file`, and needlessly inspects the new container.
        created = await self._write(
            "create a container",
            lambda client: parse_response(CreatedObjectId, _post(client, "/containers/create", spec).content),
        )
        return ContainerId(created.id)

    async def _detect_overrides(self) -> SpecOverrides:
        """Choose the seccomp and AppArmor profiles that every container on this host gets."""
        try:
            seccomp = await asyncio.to_thread(write_seccomp_profile, self._state_dir) if self._state_dir else ""
            needs_profile = await asyncio.to_thread(needs_task_profile)
        except OSError as error:
            raise HostResourcesExhausted(f"the containers' security profiles can't be prepared: {error}") from None
        # Under crun, Podman's default AppArmor profile blocks signals within a container. Use swarmlet's profile if it
        # is installed. Without it, refuse to create containers that would be broken.
        if needs_profile and await asyncio.to_thread(strict_paths.exists, TASK_PROFILE):
            return SpecOverrides(seccomp, TASK_PROFILE.name)
        if needs_profile and Path((await self.info()).oci_runtime).name == "crun":
            raise ContainerFailed(f"{SIGNALS_DENIED}: run `swarmlet doctor host` on this node for the fix")
        return SpecOverrides(seccomp)

    async def init_container(self, container: str) -> None:
        """Set up a container and its network, without starting its program. Repeating this is not an error."""
        await self._write(
            "initialise a container", lambda client: _container_handle(client, container).init(), container
        )

    async def abandon_start(self, container: str) -> None:
        """Make a container that is set up count as exited. The engine does not notice if its process is killed."""
        await self._write(
            "stop a container",
            lambda client: _container_handle(client, container).stop(timeout=0, ignore=True),
            container,
        )

    async def start_container(self, container: str) -> None:
        """Start a container. Starting a running container is not an error."""
        await self._pool.run(
            RequestConcurrencyClass.START,
            "start a container",
            lambda client: _container_handle(client, container).start(),
            CALL_TIMEOUT_S,
            container,
        )

    async def kill_container(self, container: str, signal_number: int) -> None:
        """Send a signal to a container's main process."""
        await self._write(
            "signal a container",
            lambda client: _container_handle(client, container).kill(int(signal_number)),
            container,
        )

    async def remove_container(self, container: str, *, with_dependents: bool = False) -> None:
        """Kill a container without a grace period, and remove it with its anonymous volumes."""
        # The raw API is used because podman-py's `containers.remove` has neither `timeout` nor `depend`.
        params = {"force": True, "timeout": 0, "volumes": True, "depend": with_dependents}
        await self._write(
            "remove a container",
            lambda client: client.api.delete(f"/containers/{container}", params=params).raise_for_status(),
            container,
        )

    async def resize_container(self, container: str, rows: int, columns: int) -> None:
        """Resize a container's terminal, also before its program has started."""
        # podman-py's `Container.resize` lacks the parameter `running=False`, without which Podman refuses to resize a
        # container that is only initialised.
        await self._resize(f"/containers/{container}/resize", rows, columns, container)

    async def is_directory(self, container: str, path: str) -> bool:
        """Return whether the container exists and has a directory at `path`."""

        def request(client: PodmanClient) -> bool:
            # Send a HEAD request, because podman-py's `Container.get_archive` would also download the directory.
            response = client.api.head(f"/containers/{container}/archive", params={"path": path})
            if response.status_code != 404:
                response.raise_for_status()
            stat = response.headers.get("x-docker-container-path-stat")
            return stat is not None and bool(json.loads(base64.urlsafe_b64decode(stat)).get("isDir"))

        # This counts as a write, because Podman mounts the container's file system to answer it.
        return await self._write("look up a path", request)

    # Commands in containers. podman-py offers only `exec_run`, which hides the id and blocks until the command ends.

    async def create_exec(self, container: str, config: Mapping[str, Any]) -> str:
        """Create an exec session without starting it, and return its id."""
        path = f"/containers/{container}/exec"
        created = await self._write(
            "create an exec session",
            lambda client: parse_response(CreatedObjectId, _post(client, path, config).content),
            container,
        )
        return created.id

    async def inspect_exec(self, exec_id: str, timeout_s: float = CALL_TIMEOUT_S) -> ExecInspection | None:
        """Return the state of an exec session, or None if Podman no longer has it."""

        def request(client: PodmanClient) -> ExecInspection | None:
            response = _get_if_found(client, f"/exec/{exec_id}/json")
            return None if response is None else parse_response(ExecInspection, response.content)

        return await self._pool.run(RequestConcurrencyClass.READ, "inspect an exec session", request, timeout_s)

    async def resize_exec(self, exec_id: str, rows: int, columns: int) -> None:
        """Resize an exec session's terminal."""
        await self._resize(f"/exec/{exec_id}/resize", rows, columns)

    # Pods

    async def has_pod(self, pod: str) -> bool:
        """Return whether a pod exists."""
        return await self._exists("pods", pod)

    async def list_pods(self, labels: Sequence[str]) -> list[Pod]:
        """List the pods that have all these `key=value` labels."""
        filters = [f"label={label}" for label in labels]
        return await self._read("list pods", lambda client: _validate_rows(Pod, client.pods.list(filters=filters)))

    async def inspect_pod(self, pod: str) -> Pod:
        """Return a pod's details."""
        return await self._read("inspect a pod", lambda client: validate_response(Pod, client.pods.get(pod).attrs))

    async def create_pod(self, spec: Mapping[str, Any]) -> None:
        """Create a pod from a libpod PodSpecGenerator. An existing pod with that name is not an error."""

        def request(client: PodmanClient) -> None:
            # The raw API is used because podman-py's `pods.create` would also inspect the new pod.
            response = client.api.post("/pods/create", data=json.dumps(spec))
            if response.status_code != 409:
                response.raise_for_status()

        await self._write("create a pod", request)

    async def start_pod(self, pod: str) -> None:
        """Start a pod."""
        await self._write("start a pod", lambda client: PodHandle({"Id": pod}, client.api).start())

    async def remove_pod(self, pod: str, *, force: bool = False) -> None:
        """Remove a pod; with `force`, even if it has running containers."""
        await self._write("remove a pod", lambda client: client.pods.remove(pod, force=force))

    # Images

    async def has_image(self, image: str) -> bool:
        """Return whether an image is present locally."""
        return await self._exists("images", image)

    async def list_images(self, *, with_build_steps: bool = False) -> list[Image]:
        """List the local images."""
        return await self._read(
            "list images", lambda client: _validate_rows(Image, client.images.list(all=with_build_steps))
        )

    async def inspect_image(self, image: str) -> ImageDetails:
        """Return a local image's details."""
        return await self._read_shared(
            f"/images/{image}/json",
            "inspect an image",
            lambda client: validate_response(ImageDetails, client.images.get(image).attrs),
        )

    async def import_image(self, name: str, root_archive: bytes) -> None:
        """Create an image from a tar archive of its files."""
        path = "/images/import"
        params = {"reference": name}
        await self._write(
            "import an image", lambda client: client.api.post(path, params=params, data=root_archive).raise_for_status()
        )

    async def load_image(self, archive: bytes) -> None:
        """Load an image from a Docker archive."""
        # The raw API is used because podman-py's `images.load` also inspects the image.
        await self._write(
            "load an image", lambda client: client.api.post("/images/load", data=archive).raise_for_status()
        )

    async def tag_image(self, image_id: str, name: str) -> None:
        """Give an image a `REPOSITORY:TAG` name, taking it from any other image."""
        await self._rename_image("tag", image_id, name)

    async def untag_image(self, image_id: str, name: str) -> None:
        """Remove a `REPOSITORY:TAG` name from an image, and keep the image."""
        await self._rename_image("untag", image_id, name)

    async def remove_image(self, image: str, *, force: bool = False) -> None:
        """Remove a name, and the image with its last name.

        Podman refuses to remove an image that a container uses. With `force`, it removes the container too.
        """

        def request(client: PodmanClient) -> ImageRemoval:
            # Only this endpoint has `noprune`, without which Podman also removes unnamed parents, whoever made them.
            response = client.api.delete("/images/remove", params={"images": image, "noprune": True, "force": force})
            response.raise_for_status()
            return parse_response(ImageRemoval, response.content)

        removal = await self._write("remove an image", request)
        if removal.errors:
            # The exit code is that of `podman rmi`: 1 for an unknown image.
            raise EngineRefused(404 if removal.exit_code == 1 else 409, " ".join(removal.errors))

    async def _rename_image(self, verb: str, image_id: str, name: str) -> None:
        """Add or remove one of an image's names. `verb` is "tag" or "untag"."""
        # The raw API is used because podman-py has no untag.
        repository, _, tag = name.rpartition(":")
        path = f"/images/{image_id}/{verb}"
        params = {"repo": repository, "tag": tag}
        await self._write(f"{verb} an image", lambda client: client.api.post(path, params=params).raise_for_status())

    # Networks

    async def has_network(self, network: str) -> bool:
        """Return whether a network exists."""
        return await self._exists("networks", network)

    async def list_networks(self) -> list[ListedNetwork]:
        """List Podman's networks."""
        return await self._read("list networks", lambda client: _validate_rows(ListedNetwork, client.networks.list()))

    async def inspect_network(self, network: str) -> ListedNetwork:
        """Return a network's subnets and gateways."""
        return await self._read(
            "inspect a network", lambda client: validate_response(ListedNetwork, client.networks.get(network).attrs)
        )

    async def create_bridge_network(self, network: str, interface: str, subnet: str) -> None:
        """Create a bridge network without Podman's DNS. Podman chooses the subnet if it is empty."""
        # The raw API is used because podman-py's `networks.create` cannot set `network_interface`.
        spec = {
            "name": network,
            "driver": "bridge",
            "network_interface": interface,
            "subnets": [{"subnet": subnet}] if subnet else [],
            "dns_enabled": False,
        }
        await self._write("create a network", lambda client: _post(client, "/networks/create", spec))

    # Volumes

    async def find_volume(self, volume: str) -> EngineVolume | None:
        """Return the volume with exactly this name, if there is one."""

        def request(client: PodmanClient) -> EngineVolume | None:
            # Check existence first, because an inspection would also match a volume whose name only begins like this.
            path = f"/volumes/{quote(volume, safe='')}"
            if _get_if_found(client, f"{path}/exists") is None:
                return None
            response = _get_if_found(client, f"{path}/json")
            return None if response is None else parse_response(EngineVolume, response.content)

        return await self._read("inspect a volume", request)

    async def list_volumes(self, label: str) -> list[EngineVolume]:
        """List the volumes that have a `key=value` label."""
        filters = [f"label={label}"]
        return await self._read(
            "list volumes", lambda client: _validate_rows(EngineVolume, client.volumes.list(filters=filters))
        )

    async def create_volume(self, volume: str, driver_options: Mapping[str, str], labels: Mapping[str, str]) -> None:
        """Create a named volume with the local driver."""
        await self._write(
            "create a volume",
            lambda client: client.volumes.create(volume, driver="local", driver_opts=driver_options, labels=labels),
        )

    async def remove_volume(self, volume: str) -> None:
        """Remove a volume with its files. Podman refuses if a container has it, even one that has exited."""
        await self._write("remove a volume", lambda client: client.volumes.remove(volume))

    async def _exists(self, collection: str, name: str) -> bool:
        # podman-py's `exists` methods report a server error as "does not exist".
        path = f"/{collection}/{quote(name, safe='')}/exists"
        return await self._read_shared(path, f"look up {name}", lambda client: _get_if_found(client, path) is not None)

    async def _resize(self, path: str, rows: int, columns: int, container: str = "") -> None:
        # With `running=False`, Podman also resizes a container whose program has not started yet.
        params = {"h": rows, "w": columns, "running": False}
        await self._write(
            "resize a terminal", lambda client: client.api.post(path, params=params).raise_for_status(), container
        )

    async def _read(self, action: str, request: Callable[[PodmanClient], T], container: str = "") -> T:
        return await self._pool.run(RequestConcurrencyClass.READ, action, request, CALL_TIMEOUT_S, container)

    async def _read_shared(self, path: str, action: str, request: Callable[[PodmanClient], T]) -> T:
        """Send one request for all callers that are waiting to read `path`."""
        shared: SharedCall[T] = self._shared_reads.setdefault(path, SharedCall())
        return await shared.run(lambda: self._read(action, request))

    async def _write(self, action: str, request: Callable[[PodmanClient], T], container: str = "") -> T:
        return await self._pool.run(RequestConcurrencyClass.WRITE, action, request, CALL_TIMEOUT_S, container)


def _container_handle(client: PodmanClient, container: str) -> Container:
    """Return podman-py's object for a container, without the inspection that `containers.get` would make."""
    return client.containers.prepare_model({"Id": container})


def _validate_rows(model: type[ResponseT], resources: Iterable[PodmanResource]) -> list[ResponseT]:
    """Validate every row. An unreadable row fails the whole list, so that it is not mistaken for absent."""
    return [validate_response(model, resource.attrs) for resource in resources]


def _post(client: PodmanClient, path: str, body: Mapping[str, Any]) -> APIResponse:
    response = client.api.post(path, data=json.dumps(body), headers={"Content-Type": "application/json"})
    response.raise_for_status()
    return response


def _get_if_found(client: PodmanClient, path: str) -> APIResponse | None:
    response = client.api.get(path)
    if response.status_code == 404:
        return None
    response.raise_for_status()
    return response
