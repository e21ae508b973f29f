"""Bring an unfinished adoption to an end at which exactly one system serves. Every step can be repeated.

Docker is started only when the stack is known to be gone. A volume on which the stack may have run is removed only
after it has been saved.
"""

import errno
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.queries import LossQuery, StackQuery
from swarmlet.api.schema.stacks import StackView, VariablesChange
from swarmlet.cli.convergence import wait_removed
from swarmlet.cli.output import ProgressPrinter, print_warnings
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.adoption.commands import engine
from swarmlet.features.adoption.commands.copying import lock_volumes, unlock_volumes
from swarmlet.features.adoption.commands.journal import Journal, Step
from swarmlet.features.adoption.core import docker
from swarmlet.features.adoption.core.planning import Port
from swarmlet.features.deployments.commands.watching import Watcher
from swarmlet.features.stacks.commands.variables import fetch_stored_variables
from swarmlet.features.stacks.endpoints import CHANGE_VARIABLES, REMOVE_STACK
from swarmlet.features.volumes.commands.operations import (
    MANAGED_CLASSES,
    wait_for_operation,
    wait_for_removal,
)
from swarmlet.features.volumes.commands.transfers import export_volume
from swarmlet.features.volumes.copying import check_space
from swarmlet.features.volumes.endpoints import LIST_VOLUMES, REMOVE_VOLUME, VolumeRemovalQuery
from swarmlet.features.volumes.schema import VolumeView
from swarmlet.features.volumes.storage.helper.linux import sync_file_system
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.warnings import WarningKind

POLL_S = 0.1
PORTS_TIMEOUT_S = 15.0
HEALTH_TIMEOUT_S = 60.0


def settle(client: ApiClient, journal: Journal, *, may_finish: bool) -> None:
    """Undo an adoption, or with `may_finish` keep a stack that proves healthy. Raises `SwarmletError` or `OSError`."""
    stack = journal.stack
    if journal.step is Step.DEPLOYING:
        if _should_keep_stack(client, journal, may_finish=may_finish):
            journal.delete()
            print(*describe_success(journal), sep="\n")
            return
        _list_startable_containers(journal)  # if this fails, neither system would serve after the removal
        _remove_stack(client, stack)
        _start_docker(journal)
        journal.record(Step.RETURNED)
        # The copies are now out of date, so no deploy may start on one that cannot be removed.
        lock_volumes(client, stack)
    elif journal.step is Step.STOPPING:
        # This adoption has deployed nothing, so Docker can start even if the agent is down.
        if _is_known_to_exist(client, stack):
            raise ActionFailed("StackExists", f"{stack} was deployed meanwhile: run 'swarmlet rm {stack}'")
        _start_docker(journal)
        journal.record(Step.COPYING)
    print(f"Docker serves {stack}, on its own data.")
    _remove_copies(client, journal)
    # The lock also covers the volumes that an earlier stack of this name has left.
    unlock_volumes(client, stack)
    journal.delete()


def describe_success(journal: Journal) -> list[str]:
    """Return the lines that end an adoption, with the commands that go back to Docker."""
    lines = [
        f"{journal.stack} is now served by swarmlet. Docker's containers are stopped, and no longer start at boot.",
        "Docker's data is untouched. To go back to it, WITHOUT the writes from now on, run:",
        f"  swarmlet rm {journal.stack}",
    ]
    lines += [f"  docker {' '.join(command)}" for command in _list_policy_commands(journal)]
    names = [container.name for container in journal.containers if container.was_running]
    return [*lines, f"  docker start {' '.join(names)}"]


def find_stack(client: ApiClient, stack: str) -> StackView | None:
    """Return a stack if it has been deployed."""
    return next((view for view in client.latest.call(LIST_STACKS) if view.name == stack and view.deployment), None)


def wait_for_free_ports(ports: Iterable[Port]) -> None:
    """Wait until nothing listens on some ports of this host. Raises `ActionFailed`."""
    for port in ports:
        if not _wait_until(partial(_is_free, port), PORTS_TIMEOUT_S):
            remedy = f"find the program with 'ss -lntup sport = {port.number}'"
            raise ActionFailed("PortInUse", f"port {port.number}/{port.protocol} is still in use: {remedy}")


def _is_free(port: Port) -> bool:
    family = socket.AF_INET6 if ":" in port.address else socket.AF_INET
    is_tcp = port.protocol == "tcp"
    try:
        with socket.socket(family, socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)  # closed connections do not count
            probe.bind((port.address, port.number))
    except OSError as error:
        return error.errno != errno.EADDRINUSE
    return True


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not (is_met := condition()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return is_met


def _is_known_to_exist(client: ApiClient, stack: str) -> bool:
    with suppress(SwarmletError):
        return any(view.name == stack and view.deployment for view in client.call(LIST_STACKS))
    return False


def _should_keep_stack(client: ApiClient, journal: Journal, *, may_finish: bool) -> bool:
    view = find_stack(client, journal.stack)
    if view is None:
        return False
    if view.deployment != journal.deployment:
        return True  # someone has deployed it since, and relies on it
    if not may_finish:
        return False
    deployment = Watcher(client, journal.stack, journal.deployment, ProgressPrinter()).wait(None)
    return deployment.status is DeploymentStatus.HEALTHY and not _is_docker_known_to_run(journal.stack)


def _is_docker_known_to_run(stack: str) -> bool:
    """Return whether a container of the project has been started again, and so writes what the stack lacks."""
    with suppress(ActionFailed):
        return any(container.state.running for container in engine.list_containers(stack))
    return False


def _remove_stack(client: ApiClient, stack: str) -> None:
    """Remove a stack and wait for its tasks. A request that is still on its way then lacks its opened deployment."""
    variables = fetch_stored_variables(client, stack)
    try:
        reply = client.call(REMOVE_STACK, stack, consent=LossQuery(force=True))  # the variables are put back
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
    else:
        # The variables were there before the adoption, but go with a stack that has no volumes.
        if variables and not reply.keeps_variables:
            client.call(CHANGE_VARIABLES, stack, body=VariablesChange(values=dict(variables)))
    wait_removed(client, stack, None, ProgressPrinter())


def _list_policy_commands(journal: Journal) -> list[list[str]]:
    """Return the arguments of the `docker` commands that restore the containers' restart policies."""
    names_by_policy: dict[str, list[str]] = {}
    for container in journal.containers:
        if container.restart_policy != "no":
            names_by_policy.setdefault(container.restart_policy, []).append(container.name)
    return [["update", f"--restart={policy}", *names] for policy, names in names_by_policy.items()]


def _list_startable_containers(journal: Journal) -> list[docker.Container]:
    """Return the project's containers, or none if new ones run. Raises `ActionFailed` if Docker cannot serve."""
    containers = engine.list_containers(journal.stack)
    original_ids = {container.id for container in journal.containers}
    if original_ids.issubset(container.id for container in containers):
        return containers
    if not any(container.state.running for container in containers):
        raise ActionFailed("Replaced", "Docker's containers were removed meanwhile: run 'docker compose up -d'")
    return []


def _start_docker(journal: Journal) -> None:
    """Return Docker's containers to their original state, dependencies first."""
    containers = _list_startable_containers(journal)
    if not containers:
        return

    # Docker completes a stop even if its client has died, which would end a container that seems to be running now.
    for wave in reversed(journal.waves):
        wave_ids = {container.id for container in wave}
        running = [container for container in containers if container.id in wave_ids and container.state.running]
        if running:
            with suppress(ActionFailed):
                engine.stop_containers(running)
    for command in _list_policy_commands(journal):
        engine.run_docker(*command)
    with suppress(ActionFailed):  # Docker then reports the port itself, and only for the container that needs it
        wait_for_free_ports(journal.ports)

    def list_states() -> dict[str, str]:
        states = {}
        for container in engine.list_containers(journal.stack):
            if container.state.running:
                states[container.name] = container.state.health.status if container.state.health else "running"
        return states

    names = []
    for wave in journal.waves:
        if wave_names := [container.name for container in wave if container.was_running]:
            _wait_until(lambda: "starting" not in list_states().values(), HEALTH_TIMEOUT_S)
            engine.run_docker("start", *wave_names)
            names += wave_names
    if missing := sorted(set(names) - list_states().keys()):
        print_warnings(
            WarningKind.DOCKER_CONTAINER_EXITED.describe(
                f"Docker has started {', '.join(missing)}, which has exited again. See 'docker compose logs'."
            )
        )


def _remove_copies(client: ApiClient, journal: Journal) -> None:
    """Remove the adoption's volumes, so that the next one copies afresh."""
    archives = Path(journal.directory, time.strftime("failed-%Y%m%dT%H%M%SZ", time.gmtime()))
    for volume in client.latest.call(LIST_VOLUMES, query=StackQuery(stack=journal.stack)):
        if journal.volume_ids.get(volume.name) != volume.id:
            # The failed stack has also registered its host paths and shares. Their files are not deleted with that.
            if journal.step is Step.RETURNED and volume.volume_class not in MANAGED_CLASSES and not volume.used_by:
                _remove_volume(client, volume)
            continue
        if volume.operation is not None and not volume.operation.is_finished:
            wait_for_operation(client, volume.operation, ProgressPrinter())
        if journal.step is Step.RETURNED:
            archive = archives / f"{volume.name}.tar"
            print(f"{volume.name} may have writes that Docker lacks, so it is kept until it is saved as a file.")
            check_space(archives, volume.used_bytes or 0)
            archives.mkdir(exist_ok=True)
            export_volume(volume.name, str(archive))
            sync_file_system(archives)
        _remove_volume(client, volume)


def _remove_volume(client: ApiClient, volume: VolumeView) -> None:
    """Delete a volume whose data Docker or an archive has too."""
    started = client.call(REMOVE_VOLUME, volume.name, query=VolumeRemovalQuery(id=volume.id, force=True))
    wait_for_removal(client, started, ProgressPrinter())
