"""The test after a setup: the links between the nodes, and a container on each host that reaches another node.

The containers form a ring in which each downloads a file from the next, which tests DNS and traffic in both directions.
They belong to an ordinary stack with a constant name, so the next run removes the leftovers of a killed run.
"""

import json
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from http import HTTPStatus

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.api.schema.nodes import NodeView
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cli.convergence import NotConverged, wait_converged, wait_removed
from swarmlet.cli.output import ProgressPrinter
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.deployments.endpoints import DEPLOY_STACK
from swarmlet.features.machines.commands.provisioning.logins import run_on_all
from swarmlet.features.machines.endpoints import EXAMINE_CLUSTER
from swarmlet.features.machines.ssh.facts import parse_port
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.stacks.endpoints import GET_STACK, REMOVE_STACK
from swarmlet.model.ids import describe_peer_ports
from swarmlet.model.image_reference import CHECK_IMAGE

STACK = "swarmlet-setup-check"
PORT = 8080
# A new node needs a moment to learn the addresses of the other nodes and services.
ATTEMPTS = 5
PAUSE_S = 2.0
DOWNLOAD_TIMEOUT_S = 20
PARALLEL_SESSIONS_MAX = 4
"""sshd allows only ten sessions on a connection."""


def check_readiness(client: ApiClient, names: Collection[str]) -> dict[str, str]:
    """Test the named nodes. Return why a node could not be tested, by name. Raises `ActionFailed` if a test fails."""
    progress = ProgressPrinter()
    # `client.latest` reads state that includes every committed change, such as the joins just made.
    nodes = client.latest.call(LIST_NODES)
    untested = {}
    for node in nodes:
        if node.name in names and (obstacle := _find_obstacle(node)):
            untested[node.name] = obstacle

    # The test containers reach each other, so a single new node needs a partner from the rest of the cluster.
    testable_nodes = [node for node in nodes if node.name in names and node.name not in untested]
    other_nodes = [node for node in nodes if node.name not in names and node.liveness == "alive"]
    partners = [node for node in other_nodes if not _find_obstacle(node)]
    partners.sort(key=lambda node: len(node.problems))
    # In a cluster of one node, that node's container downloads from itself instead.
    cluster_has_other_nodes = bool(other_nodes or untested)
    if len(testable_nodes) == 1 and not partners and cluster_has_other_nodes:
        lone_node = testable_nodes.pop()
        untested[lone_node.name] = "no other node can run a container for it to reach"

    try:
        progress.update("testing the links between the nodes")
        _retry(partial(_check_links, client))
        if testable_nodes:
            progress.update("testing containers")
            # The ring of containers includes one of the cluster's other nodes, if any can run a container.
            if refusal := _check_containers(client, [*testable_nodes, *partners[:1]]):
                for node in testable_nodes:
                    untested[node.name] = f"the cluster refused the test's containers: {refusal}"
    except SwarmletError as error:
        problems = []
        for node in client.latest.call(LIST_NODES):
            problems += [f"{node.name}: {problem}" for problem in node.problems]
        advice = "the hosts are members, but not ready: correct this, and run the command again"
        raise ActionFailed("NotReady", "\n".join([str(error), *problems, advice])) from error
    return untested


def _find_obstacle(node: NodeView) -> str:
    """Return why a node cannot run a test container, or an empty string if it can."""
    if node.cordoned or node.drain:
        return "it is cordoned"
    return "it runs processes instead of containers" if node.runtime == "process" else ""


def _retry(check: Callable[[], None]) -> None:
    """Call `check` up to `ATTEMPTS` times, and let only the last attempt's error propagate."""
    for _ in range(ATTEMPTS - 1):
        try:
            check()
        except SwarmletError:
            time.sleep(PAUSE_S)
        else:
            return
    check()


def _check_links(client: ApiClient) -> None:
    """Raise `ActionFailed` if the cluster's doctor finds a broken or untested link between nodes."""
    failures = []
    for result in client.call(EXAMINE_CLUSTER):
        if result.check == "links" and result.severity not in ("ok", "note"):
            failures.append(f"{result.message}: {result.fix}")
    if failures:
        raise ActionFailed("BrokenLink", "\n".join(failures))


def _check_containers(client: ApiClient, ring: Sequence[NodeView]) -> str:
    """Let a container on each node download from the next one. Raises `SwarmletError` if that fails.

    Returns "" if the test has passed, or the reason if the cluster refuses to deploy the containers.
    """
    compose = json.dumps({"services": {_name_service(node): _describe_service(node) for node in ring}})
    try:
        reply = client.call(DEPLOY_STACK, STACK, body=DeployRequest(compose=compose))
        if risk_ids := [risk.id for risk in reply.risks]:  # an interrupted test has left other services
            reply = client.call(DEPLOY_STACK, STACK, body=DeployRequest(compose=compose, accepted_risks=risk_ids))
    except ApiError as error:
        if error.problem.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise
        return str(error)
    try:
        wait_converged(partial(client.latest.call, GET_STACK, STACK), None, ProgressPrinter(), reply.revisions)
        # Pair each node with the next one, and the last with the first.
        pairs = list(zip(ring, [*ring[1:], ring[0]], strict=True))
        run_on_all(lambda pair: _retry(partial(_download, client, *pair)), pairs, PARALLEL_SESSIONS_MAX)
    except NotConverged as error:
        raise ActionFailed("NotReady", f"the test's containers did not start ({error})") from error
    finally:
        client.call(REMOVE_STACK, STACK)
        wait_removed(client, STACK, None, ProgressPrinter())
    return ""


def _download(client: ApiClient, source: NodeView, target: NodeView) -> None:
    """Download a file that is larger than a packet, which also fails if the path drops large packets."""
    url = f"http://{_name_service(target)}:{PORT}/busybox"
    command = f"/busybox timeout {DOWNLOAD_TIMEOUT_S} /busybox wget -q -Y off -O /dev/null {url}"
    result = SessionsApi(client).run(f"{STACK}.{_name_service(source)}", command.split())
    if result.exit_code:
        cause = " ".join(result.stderr.decode(errors="replace").split()) or "it timed out"
        ports = describe_peer_ports(parse_port(target.address))
        remedy = f"allow {ports} between the hosts, and run 'swarmlet doctor host' on both"
        problem = f"a container there cannot reach a service on {target.name} at {target.address} ({cause})"
        raise ActionFailed("NotReady", f"{source.name}: {problem}: {remedy}")


def _name_service(node: NodeView) -> str:
    return f"on-{node.name}"[:63]  # the longest DNS label


def _describe_service(node: NodeView) -> dict[str, object]:
    """Return the Compose service of a small web server that is pinned to one node."""
    return {
        "image": CHECK_IMAGE,
        "command": f"/busybox httpd -f -p {PORT} -h /",
        "user": "65534:65534",  # nobody
        "stop_grace_period": "0s",
        "deploy": {
            "placement": {"constraints": [f"node.id == {node.id}"]},
            "update_config": {"monitor": "0s"},  # the download is the test, so an observation window only delays it
        },
        "x-swarmlet": {"tolerations": [{"effect": "no-schedule"}, {"effect": "no-execute"}]},
    }
