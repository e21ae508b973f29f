"""Keep a first deploy from starting empty beside the data that the project has under Docker."""

import shutil
import subprocess  # nosec B404 # runs docker, without a shell
import sys
from collections.abc import Collection

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.client import ApiClient
from swarmlet.compose import ComposeInputs, check_stack
from swarmlet.errors import ActionFailed
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.model.deployments import RiskKind
from swarmlet.model.spec import MountKind

ADOPTION_LOCK = "adopt"
"""The token that locks the volumes which `swarmlet adopt` has not filled yet."""
DOCKER_TIMEOUT_S = 10.0


def check_docker_volumes(client: ApiClient, stack: str, project: ComposeInputs, accepted: Collection[str]) -> None:
    """Raise `ActionFailed` if a new stack lacks a volume that this node's Docker has, unless that risk is accepted.

    For a cluster elsewhere it only warns, because the Docker of a laptop usually has development data.
    """
    if shutil.which("docker") is None:
        return
    names: set[str] = set()
    for spec in check_stack(stack, project).services.values():
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source and not mount.driver_options:
                names.add(mount.source)
    if names:
        names &= _list_docker_volumes()
    if not names or any(view.name == stack and view.deployment for view in client.call(LIST_STACKS)):
        return
    names -= {volume.name for volume in client.call(LIST_VOLUMES) if volume.lock != ADOPTION_LOCK}
    open_names = sorted(name for name in names if f"{RiskKind.DETACHES_DATA}:{name}" not in accepted)
    if not open_names:
        return

    cause = f"{stack} would start without the data that Docker has here in {', '.join(open_names)}"
    if client.addresses[0].socket_path is None:
        print(f"warning: {cause}. On a project's server, 'swarmlet adopt' takes it over.", file=sys.stderr)
        return
    options = " ".join(f"--accept-risk {RiskKind.DETACHES_DATA}:{name}" for name in open_names)
    raise ActionFailed(
        "DataInDocker", f"{cause}. Run 'swarmlet adopt' to take it over, or 'swarmlet deploy {options}'."
    )


def _list_docker_volumes() -> set[str]:
    """Return the names of Docker's volumes; none if its daemon does not answer this user."""
    command = ["docker", "volume", "ls", "--quiet"]
    try:
        listing = subprocess.run(command, capture_output=True, text=True, timeout=DOCKER_TIMEOUT_S, check=True)  # nosec B603
    except (OSError, subprocess.SubprocessError):
        return set()
    return set(listing.stdout.split())
