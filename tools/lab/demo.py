"""Demonstrate deployment, failover, a build, a drain, a rehearsal and a restore on three local hosts."""

import argparse
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from types import FrameType

from lab.cluster import EXAMPLE, SWARMLET, Agent, ApiFailure, Cluster, eventually, fetch_body, kill_container
from lab.hosts import why_no_namespaces
from lab.projects import NOTES_PORT, NotesProject
from lab.workspace import Workspace, sweep

STACK, WEB, REPLICAS = "hello", "hello.web", 6
SPREAD_REQUESTS_MAX = 200
STEP_TIMEOUT_S = 120.0
"""Generous, so that a busy machine makes the demo slower instead of failing it."""


def say(text: str) -> None:
    print(text, flush=True)


def timed(what: str, action: Callable[[], object]) -> None:
    started = time.monotonic()
    action()
    say(f"   {time.monotonic() - started:6.2f} s  {what}")


def ready_tasks(cluster: Cluster, agent: Agent) -> list[dict[str, object]]:
    return [task for task in cluster.tasks(WEB, agent=agent) if task["ready"]]


def all_tasks_answer(cluster: Cluster, address: str, agent: Agent) -> set[str]:
    """Send requests to one host's port until every task of the service has responded."""
    expected = {str(task["id"]) for task in ready_tasks(cluster, agent)}
    seen: set[str] = set()
    for _ in range(SPREAD_REQUESTS_MAX):
        seen.add(fetch_body(address).split()[0])
        if seen >= expected:
            break
    missing = expected - seen
    if missing:
        raise AssertionError(f"{address}: tasks {missing} served none of {SPREAD_REQUESTS_MAX} requests")
    return seen


def write_accepted(agent: Agent) -> bool:
    """Return whether a write succeeds right now."""
    try:
        agent.request("PATCH", f"/v1/services/{WEB}", {"replicas": 8}, timeout_s=2.0)
    except ApiFailure:
        return False
    return True


def show_the_main_job(cluster: Cluster) -> None:
    first = cluster.agents[0]
    say("1. Start an agent on each of three hosts, from configs/node1.toml … node3.toml")
    timed("all three nodes are up and have elected a leader", lambda: cluster.start(timeout_s=STEP_TIMEOUT_S))
    say(first.cli("machine", "ls").stdout)

    say("2. swarmlet deploy hello -f tools/lab/hello.yaml")
    timed(
        "both services healthy, seven containers on three hosts", lambda: first.cli("deploy", STACK, "-f", str(EXAMPLE))
    )
    say(first.cli("ps", STACK).stdout)

    say("3. Check that port 8080 on every host balances across all six tasks")
    for agent in cluster.agents:
        timed(
            f"{agent.host.address}:8080 reached all {REPLICAS} tasks",
            lambda agent=agent: all_tasks_answer(cluster, agent.host.address, first),  # type: ignore[misc]
        )

    say("4. Kill a container")
    victim = ready_tasks(cluster, first)[0]
    owner = next(agent for agent in cluster.agents if agent.name == victim["node"])

    def came_back() -> bool:
        task = first.get(f"/v1/tasks/{victim['id']}")
        return bool(task["ready"] and task["restarts"] >= 1)

    kill_container(owner, str(victim["id"]))
    timed(
        f"task {victim['id']} restarted on {owner.name}",
        lambda: eventually("the task restarts", came_back, STEP_TIMEOUT_S),
    )

    say("5. Power off a host (scheduling.replace_after is 1 s here, and 20 s by default)")
    leader = cluster.leader()
    lost = next(agent for agent in cluster.agents if agent is not leader)
    rest = [agent for agent in cluster.agents if agent is not lost]
    lost.lose_host()

    def replaced() -> bool:
        return len([task for task in ready_tasks(cluster, leader) if task["node"] != lost.name]) == REPLICAS

    timed(
        f"{lost.name} is down; all six tasks run on the other two",
        lambda: eventually("replaced", replaced, STEP_TIMEOUT_S),
    )
    for agent in rest:
        all_tasks_answer(cluster, agent.host.address, leader)
    say(f"            {' and '.join(agent.host.address for agent in rest)} reach all of them")

    say("6. Power the host on again, and scale up")
    lost.host.power_on()
    lost.start(cluster.addresses)

    def returned() -> bool:
        return any(node["name"] == lost.name and node["status"] == "up" for node in leader.get("/v1/nodes")["items"])

    timed(f"{lost.name} has rejoined", lambda: eventually("the node is up", returned, STEP_TIMEOUT_S))
    leader.cli("scale", WEB, "9")

    def used() -> bool:
        ready = ready_tasks(cluster, leader)
        return len(ready) == 9 and any(task["node"] == lost.name for task in ready)

    timed(f"scaled to nine, with new tasks on {lost.name}", lambda: eventually("it runs tasks", used, STEP_TIMEOUT_S))

    say("7. Kill the leader's agent")
    leader = cluster.leader()
    survivor = next(agent for agent in cluster.agents if agent is not leader)
    leader.kill()
    timed(
        "a new leader has accepted a write",
        lambda: eventually("a write", lambda: write_accepted(survivor), STEP_TIMEOUT_S),
    )
    leader.start(cluster.addresses)
    timed(f"{leader.name}'s agent has restarted; its containers kept running", lambda: cluster.wait_formed(30))
    say(survivor.cli("status").stdout)


def show_a_project_with_data(cluster: Cluster) -> None:
    first = cluster.agents[0]

    def visit(path: str = "/") -> str:
        return str(eventually("a response", lambda: fetch_body(first.host.address, NOTES_PORT, path), STEP_TIMEOUT_S))

    say("8. swarmlet deploy notes, a project with a Dockerfile and a volume")
    project = NotesProject(cluster, has_volume=True)
    timed("built on this machine, pushed to the cluster and running", project.deploy)
    say(first.cli("image", "ls").stdout)
    notes = visit("/?buy-milk")
    assert "buy-milk" in notes, notes
    say("            a note is stored in the volume: buy-milk")

    say("9. Edit the source, and deploy again")
    project.edit("v2")
    timed("rebuilt, pushed the changed layer and rolled out", project.deploy)
    project.wait_until_served(NOTES_PORT, "v2")

    say("10. Drain the node that has the volume")
    (before,) = cluster.tasks("notes.web")
    timed(f"{before['node']} is empty", lambda: first.cli("machine", "drain", before["node"]))
    cluster.wait_converged("notes", STEP_TIMEOUT_S)
    (after,), notes = cluster.tasks("notes.web"), visit()
    assert after["node"] != before["node"], after
    assert "buy-milk" in notes, notes
    say(f"            the service runs on {after['node']}, and still has its note: buy-milk")
    first.cli("machine", "uncordon", before["node"])
    say(first.cli("volume", "ls").stdout)

    say("11. swarmlet deploy notes --rehearse, with a migration that fails only on the real data")
    project.add_migration("if busybox grep -n -- - /data/notes; then echo 'a note has a dash'; exit 1; fi")
    began, rehearsal = time.monotonic(), project.deploy("--rehearse", check=False)
    assert rehearsal.returncode == 1 and "a note has a dash" in rehearsal.stdout, rehearsal
    say(rehearsal.stdout[rehearsal.stdout.index("Rehearsal of notes") :].rstrip())
    assert visit() == notes
    say(f"   {time.monotonic() - began:6.2f} s  caught on a clone; production still serves its note\n")

    say("12. Deploy a migration that deletes the note, without a rehearsal, and undo it with swarmlet restore")
    project.add_migration(": > /data/notes")
    timed("deployed after a snapshot of the volume", project.deploy)
    assert "buy-milk" not in visit()
    number = str(first.get("/v1/stacks/notes/deployments")["items"][0]["number"])
    say(f"            deployment {number} is healthy, but the note is gone")
    timed("restored, with the code that ran then", lambda: first.cli("restore", "notes", "--before", number, "--yes"))
    assert visit() == notes
    say("            the note is back: buy-milk\n")


def start_dashboard_tunnel(cluster: Cluster) -> str:
    """Return a login link. It needs a tunnel, since a host's API may listen in another network namespace."""
    log, address = cluster.workspace.path / "dashboard.log", f"unix://{cluster.agents[0].socket}"
    log.touch(mode=0o600)
    argv = [str(SWARMLET), "dashboard", "--no-browser", "--port", "0"]
    cluster.workspace.spawn(argv, log, {**os.environ, "SWARMLET_ADDR": address})
    return str(eventually("a login link", lambda: re.search(r"(http://\S+)\n", log.read_text()), STEP_TIMEOUT_S)[1])


def show_how_to_play(cluster: Cluster) -> None:
    first = cluster.agents[0]
    say("The cluster is still running. Try:")
    say(f"  export SWARMLET_ADDR=unix://{first.socket} PATH={sys.prefix}/bin:$PATH")
    say("  swarmlet status; swarmlet ps; swarmlet logs -f hello.counter; swarmlet events")
    say(f"  curl http://{first.host.address}:8080/")
    say("Open the dashboard (the link works once; 'swarmlet dashboard --port 0' prints another):")
    say(f"  {start_dashboard_tunnel(cluster)}")
    say("Remove it with: scripts/demo --clean")


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/demo", description=__doc__)
    parser.add_argument("--runtime", choices=("podman", "process"), default="podman", help="the container runtime")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running")
    parser.add_argument("--clean", action="store_true", help="remove clusters left by --keep")
    options = parser.parse_args()
    if options.clean:
        for path in sweep(everything=True):
            say(f"removed {path}")
        return 0
    if options.runtime == "podman" and (reason := why_no_namespaces()):
        say(f"demo: {reason}; or try: scripts/demo --runtime process")
        return 2
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    workspace = Workspace.create()
    kept = False
    try:
        cluster = Cluster(workspace, 3, options.runtime, can_lose_power=True)
        cluster.policy_level = None
        show_the_main_job(cluster)
        if options.runtime == "podman":
            show_a_project_with_data(cluster)
        else:
            say("Building an image and moving its volume need Podman: sudo scripts/demo")
        if options.keep:
            kept = True
            workspace.own(0)
            show_how_to_play(cluster)
    except KeyboardInterrupt:
        say("demo: interrupted; cleaning up")
        return 130
    finally:
        if not kept:
            # A second Ctrl-C must not leave half of it behind.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            workspace.close()
    return 0


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main())
