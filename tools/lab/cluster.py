"""Agents on lab hosts, started from `configs/` and queried through their Unix sockets."""

import http.client
import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pyrage

from lab.hosts import Host, NamespaceHost, make_hosts
from lab.internet import Internet, Site
from lab.network import format_endpoint
from lab.release import PRESENT
from lab.workers import DEADLINE_FACTOR, STALL_TOLERATED_S
from lab.workspace import CGROUPS, Workspace, end_process, run, start_time
from swarmlet.cluster.identity.bootstrap import bootstrap_cluster
from swarmlet.cluster.pki.join_tokens import JoinTokenOptions
from swarmlet.model.identity import NodeRole
from swarmlet.node.config.cluster_keys import parse_cluster_overrides, select_host_overrides

ROOT = Path(__file__).resolve().parents[2]
SWARMLET = PRESENT.program
EXAMPLE = ROOT / "tools/lab/hello.yaml"
OFFLINE = {"CONTAINERS_REGISTRIES_CONF": str(ROOT / "tools/lab/registries.conf")}
EVENT_BEGINS = re.compile(r"^(?=\d{4}-\d\d-\d\dT)", re.MULTILINE)
"""The start of an event in an agent's log. Stack trace lines belong to the preceding event."""
STALL = re.compile(r"event_loop_stalled.*?duration_s\W+([\d.]+)")
READY_DEADLINE_S = 20.0
TOKENS_VALID_S = 366 * 86_400
POLL_S = 0.02
LOAD_S_MAX = 600
LOOK_COSTS_S = 0.02
"""The pause per agent between two polls of all agents."""
LOG_LINES_SHOWN = 60
SHORT_OBSERVATION = "0.2"
"""Seconds. The default window would add 5 s to every deploy."""
SHORT_NODE_WAIT = "1"
"""Seconds. Tasks are replaced as soon as their node is down. The default would add 18 s to every loss of a host."""


class NotYet(Exception):
    """Raised by a condition to say what is still missing, for the timeout message."""


class ConditionTimeout(AssertionError):
    """A condition did not hold within its deadline."""


class DeploymentHeld(AssertionError):
    """A deploy has changed nothing, because it has a risk that its caller did not expect."""


def eventually(what: str, condition: Callable[[], Any], timeout_s: float = 10.0, pause_s: float = POLL_S) -> Any:
    """Poll until the condition returns a true value, and return it. Transient errors count as false."""
    timeout_s *= DEADLINE_FACTOR
    deadline = time.monotonic() + timeout_s
    last: object = None
    while time.monotonic() < deadline:
        try:
            last = condition()
        except (OSError, http.client.HTTPException, ApiFailure, KeyError, StopIteration, NotYet) as error:
            last = error
        else:
            if last:
                return last
        time.sleep(pause_s)
    raise ConditionTimeout(f"not within {timeout_s:.1f} s: {what}; last seen: {last!r}")


class ApiFailure(Exception):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._path))


def unix_connection(path: Path, timeout_s: float) -> http.client.HTTPConnection:
    """Return a connection to a Unix socket, which works even if the host's network is cut."""
    return _UnixConnection(path, timeout_s)


class Agent:
    """One host's agent process."""

    def __init__(self, host: Host, token: str) -> None:
        self.host = host
        self.release = PRESENT
        """The release that `start` and `cli` run."""
        self.name = host.name
        self.data_directory = host.files / "data"
        self.socket = self.data_directory / "api.sock"
        self.log_file = host.directory / "agent.log"
        self.join_token = ""
        self.before_start: Callable[[Sequence[str]], None] = lambda _extra: None
        """Called with the extra arguments of a start."""
        self.token_file = host.directory / "api.token"
        _write_secret(self.token_file, token)
        self.process: subprocess.Popen[bytes] | None = None
        self.environment: dict[str, str] = {}
        """Extra environment variables for the agent's process."""
        self.own_settings: dict[str, str] = {}
        """Configuration overrides that apply at every start."""
        self.omitted_settings: set[str] = set()
        """Those of the lab's own overrides that the agent does not get."""
        self.has_short_observation = True
        self.has_short_node_wait = True
        self.has_automatic_backups = False

    def settings(self, peers: list[str]) -> list[str]:
        """Return the overrides of the file in `configs/`: the lab's paths and addresses."""
        values = {
            "address": format_endpoint(self.host.local_address, 8421),
            "data_dir": str(self.data_directory),
            "bootstrap": "false",  # `Cluster` bootstraps it, to get a token for each host
            "join_token": self.join_token,
            "api.token_file": str(self.token_file),
            "join": json.dumps([format_endpoint(peer, 8421) for peer in peers if peer != self.host.address]),
            "scanning.database_url": "",  # labs never contact the internet
            **({"scheduling.observation": SHORT_OBSERVATION} if self.has_short_observation else {}),
            **({"scheduling.replace_after": SHORT_NODE_WAIT} if self.has_short_node_wait else {}),
            **({} if self.has_automatic_backups else {"backups.automatic": "false"}),
            **self.host.settings(),
            **self.own_settings,
        }
        values = {key: value for key, value in values.items() if key not in self.omitted_settings}
        return [argument for key, value in values.items() for argument in ("--set", f"{key}={value}")]

    def start(self, peers: list[str], *extra: str) -> None:
        self.before_start(extra)
        config = self._prepare_config()
        naming = ("--set", f"name={self.name}")
        argv = [str(self.release.program), "agent", "--config", str(config), *self.settings(peers), *naming, *extra]
        environment = {**OFFLINE, **os.environ, "PYTHONUNBUFFERED": "1", **self.environment}
        self.process = self.host.start([*self.host.enter_mounts(), *argv], "agent.log", env=environment)

    def _prepare_config(self) -> Path:
        """Return the agent's configuration file. It gets a copy of the checkout's, since a migration may change it."""
        original = self.release.configs / f"node{(self.host.index - 1) % 3 + 1}.toml"
        if self.release.configs != PRESENT.configs:
            return original
        copy = self.host.workspace.path / f"config-{self.host.index}.toml"
        if not copy.exists():
            shutil.copyfile(original, copy)
        return copy

    def signal(self, number: int) -> None:
        assert self.process is not None
        os.kill(self.process.pid, number)

    def limit_cpu(self, cores: float) -> None:
        """Limit the running agent to a share of a core, as on a throttled virtual server."""
        assert self.process is not None
        name, quota_us = f"{self.host.workspace.path.name}-{self.name}-{self.process.pid}", round(cores * 100_000)
        is_v1 = (CGROUPS / "cpu/cpu.cfs_quota_us").exists()
        group = CGROUPS / "cpu" / name if is_v1 else CGROUPS / name
        self.host.workspace.create_cgroup(group)
        (group / ("cpu.cfs_quota_us" if is_v1 else "cpu.max")).write_text(str(quota_us))
        (group / "cgroup.procs").write_text(str(self.process.pid))

    def kill(self) -> None:
        """Kill the agent as in a crash, without notifying its peers."""
        self.signal(signal.SIGKILL)
        self._wait()

    def lose_host(self) -> None:
        """Simulate a power failure. The link is cut first, so no peer sees the agent exit."""
        self.host.cut()
        self.kill()
        self.host.power_off()

    def stop(self) -> None:
        assert self.process is not None
        end_process(self.process.pid, start_time(self.process.pid))
        self._wait()

    def _wait(self) -> None:
        assert self.process is not None
        self.process.wait(timeout=15 * DEADLINE_FACTOR)
        self.process = None

    def request(self, method: str, path: str, body: object = None, timeout_s: float = 10.0) -> Any:
        connection = _UnixConnection(self.socket, timeout_s * DEADLINE_FACTOR)
        try:
            content = None if body is None else json.dumps(body).encode()
            connection.request(method, path, body=content, headers={"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 400:
            raise ApiFailure(response.status, text)
        return json.loads(text) if response.headers.get_content_type().endswith("json") else text

    def get(self, path: str) -> Any:
        return self.request("GET", path)

    def add_backup_recipient(self, key_file: Path | None = None) -> None:
        """Give the cluster the key without which it saves no backup. `key_file` gets its private half."""
        identity = pyrage.x25519.Identity.generate()
        self.request("PUT", "/v1/recipients", {"recipients": [str(identity.to_public())]})
        if key_file is not None:
            key_file.write_text(f"{identity}\n")

    def cli(
        self, *argv: str, check: bool = True, timeout_s: float = 180.0, environment: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        env = {**os.environ, **self.environment, **(environment or {}), "SWARMLET_ADDR": f"unix://{self.socket}"}
        done = subprocess.run(
            [str(self.release.program), *argv], stdin=subprocess.DEVNULL, capture_output=True, text=True, env=env,
            timeout=timeout_s, check=False,
        )  # fmt: skip
        if check and done.returncode != 0:
            raise RuntimeError(f"swarmlet {' '.join(argv)}: exit status {done.returncode}: {done.stderr}{done.stdout}")
        return done


def has_converged(stack: dict[str, Any]) -> bool:
    """Return whether all services of a stack's view are as desired. With a route scaled to 0, it is `down` anyway."""
    return all(service["state"] == "healthy" for service in stack["services"])


class Cluster:
    def __init__(
        self,
        workspace: Workspace,
        count: int,
        runtime: str,
        images: Path | None = None,
        *,
        workers: int = 0,
        sites: Sequence[Site] = (),
        can_lose_power: bool = False,
    ) -> None:
        """Create the hosts. For `images`, see `NamespaceHost`. The last `workers` hosts are not voters.

        With one of `sites` for each host, they are connected by an emulated `internet` instead of a bridge.
        A Podman host returns from a power cut only with `can_lose_power`, which gives it a disk of its own.
        """
        self.workspace = workspace
        self.runtime = runtime
        self.policy_level = "privileged" if runtime == "podman" else None
        """The policy level to set after forming, since lab containers mount host programs. None keeps the default."""
        assert not sites or (len(sites) == count and runtime != "process")
        self._internet = Internet(workspace, sites) if sites else None
        self.hosts = make_hosts(workspace, count, runtime, images, self._internet, can_lose_power=can_lose_power)
        self.token = secrets.token_hex(16)
        """The API token of all agents, for requests over TCP."""
        self.agents = [Agent(host, self.token) for host in self.hosts]
        self.roles = [NodeRole.VOTER] * (count - workers) + [NodeRole.NODE] * workers
        self._is_founded = False
        for agent in self.agents:
            agent.before_start = self._found

    def _found(self, extra: Sequence[str]) -> None:
        """Bootstrap the first host with its cluster settings and join tokens. A test may mount disks before this."""
        if not self._is_founded:
            self._is_founded = True
            first, *others = self.agents
            terms = [JoinTokenOptions(role, TOKENS_VALID_S, 1) for role in self.roles[1:]]
            overrides = [
                argument.removeprefix("--set=") for argument in (*first.settings([]), *extra) if argument != "--set"
            ]
            host_overrides = select_host_overrides(overrides)
            settings = parse_cluster_overrides([text for text in overrides if text not in host_overrides])
            tokens = bootstrap_cluster(first.data_directory, "swarmlet", first.name, terms, settings=settings)
            for agent, token in zip(others, tokens, strict=True):
                agent.join_token = token

    @property
    def internet(self) -> Internet:
        assert self._internet is not None, "the cluster was created without sites"
        return self._internet

    @property
    def addresses(self) -> list[str]:
        return [host.address for host in self.hosts]

    def use_default_observation(self) -> None:
        """Observe new tasks for as long as in production. Call this before `start`."""
        for agent in self.agents:
            agent.has_short_observation = False

    def use_default_node_wait(self) -> None:
        """Wait for a silent node for as long as in production. Call this before `start`."""
        for agent in self.agents:
            agent.has_short_node_wait = False

    def use_default_backups(self) -> None:
        """Back up every stack to the other nodes unasked, as in production. Call this before `start`."""
        for agent in self.agents:
            agent.has_automatic_backups = True

    def start(self, *extra: str, timeout_s: float = READY_DEADLINE_S) -> None:
        for agent in self.agents:
            agent.start(self.addresses[:3], *extra)
        self.wait_formed(timeout_s)

    def wait_formed(self, timeout_s: float = READY_DEADLINE_S) -> None:
        """Wait until every agent knows the leader, all nodes are up and the expected number vote."""
        voters = 1 if len(self.agents) < 3 else 3 if len(self.agents) < 7 else 5
        eligible = self.roles.count(NodeRole.VOTER)
        voters = min(voters, eligible - 1 + eligible % 2)

        def formed() -> bool:
            if not self.alive():
                raise ConditionTimeout("every agent has exited")
            for agent in self.alive():
                view = agent.get("/v1/status")
                if not view["leader"] or view["nodes_alive"] != len(self.agents) or len(view["voters"]) != voters:
                    shown = {key: view[key] for key in ("leader", "nodes_alive", "voters")}
                    raise NotYet(f"{agent.name} sees {shown}")
            for agent in self.alive():
                if agent.get("/v1/voters")["changing"]:
                    raise NotYet(f"{agent.name} sees the voters change")
            for node in self.agents[0].get("/v1/nodes")["items"]:
                if node["status"] != "up":
                    raise NotYet(f"{self.agents[0].name} sees {node['name']} {node['status']}")
            return True

        # Polling many agents constantly would cost them more than their own work.
        pause_s = max(POLL_S, len(self.agents) * LOOK_COSTS_S)
        try:
            eventually("all agents form one cluster", formed, timeout_s, pause_s)
        except ConditionTimeout:
            self.show_logs()
            raise
        if self.policy_level is not None:
            expected, self.policy_level = {"level": self.policy_level}, None
            eventually(
                "the policy is set", lambda: self.alive()[0].request("PATCH", "/v1/policies/_cluster", expected), 30
            )

    def cut_power(self, agents: Sequence[Agent]) -> None:
        """Cut the power of several hosts at the same moment."""
        for agent in agents:
            agent.host.cut()
        for agent in agents:
            agent.signal(signal.SIGKILL)
            agent.host.cut_disks()
        for agent in agents:
            agent.lose_host()

    def alive(self) -> list[Agent]:
        return [agent for agent in self.agents if agent.process is not None and agent.process.poll() is None]

    def leader(self) -> Agent:
        """Return the leader, as reported by a running agent."""

        def found() -> Agent | None:
            for agent in self.alive():
                name = agent.get("/v1/status")["leader"]
                for candidate in self.alive():
                    if candidate.name == name:
                        return candidate
            return None

        leader: Agent = eventually("a living agent leads", found, 10.0)
        return leader

    def deploy(
        self, stack: str, compose: str, agent: Agent | None = None, *, accepted_risks: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Deploy a stack without waiting for it, and approve the removal of services that the file lacks.

        Raises `DeploymentHeld` for any other risk that is not accepted.
        """
        agent = agent or self.alive()[0]
        request = {"compose": compose, "variables": {}, "files": {}, "accepted_risks": list(accepted_risks)}
        reply: dict[str, Any] = agent.request("PUT", f"/v1/stacks/{stack}", request)
        if reply["status"] != "held":
            return reply
        open_risks = [risk for risk in reply["risks"] if not risk["approved_by"]]
        if {risk["kind"] for risk in open_risks} != {"removes-services"}:
            raise DeploymentHeld(f"deployment {reply['deployment']} of {stack} is held: {reply['risks']}")
        path = f"/v1/stacks/{stack}/deployments/{reply['deployment']}"
        agent.request("POST", f"{path}/approvals", {"risks": [risk["id"] for risk in open_risks]})
        eventually("the approved deployment goes ahead", lambda: agent.get(path)["status"] not in ("held", "queued"))
        return reply

    def wait_converged(self, stack: str, timeout_s: float = 30.0, entry_agent: Agent | None = None) -> None:
        agent = entry_agent or self.alive()[0]
        eventually(f"stack {stack} converges", lambda: has_converged(agent.get(f"/v1/stacks/{stack}")), timeout_s)

    def remove_stacks(self) -> None:
        """Remove all stacks, wait until their containers are gone, and prune the engines' volumes."""
        first = self.agents[0]
        for stack in first.get("/v1/stacks")["items"]:
            try:
                first.request("DELETE", f"/v1/stacks/{stack['name']}?force=1")
            except ApiFailure as error:
                if error.status != 404:  # a rehearsal's clone goes with its parent
                    raise
        eventually("no stack is left", lambda: not any(agent.get("/v1/stacks")["items"] for agent in self.agents), 60)
        for host in self.hosts:
            assert isinstance(host, NamespaceHost)
            eventually("no container is left", lambda host=host: not run(*host.podman(), "ps", "-aq").strip(), 60, 0.2)
            run(*host.podman(), "volume", "prune", "--force")

    def tasks(self, service: str = "", agent: Agent | None = None, everything: bool = False) -> list[dict[str, Any]]:
        query = [f"service={service}"] if service else []
        query += ["all=1"] if everything else []
        try:
            items: list[dict[str, Any]] = (agent or self.alive()[0]).get("/v1/tasks?" + "&".join(query))["items"]
        except ApiFailure as error:
            if error.status != 404:
                raise
            return []  # the service is not known there yet, or any longer
        return items

    @contextmanager
    def under_load(
        self, rate: float, *extra: str, port: int = 8080, own: tuple[Agent, str] | None = None
    ) -> Iterator[dict[str, Any]]:
        """Send requests to all hosts during the block, then fill the yielded mapping with the results.

        `own` sends them from that host, to an address that only hosts can reach.
        """
        found: dict[str, Any] = {}
        hosts = [host.address for host in self.hosts] if own is None else [own[1]]
        targets, enter = [format_endpoint(host, port) for host in hosts], own[0].host.enter() if own else []
        arguments = [*enter, sys.executable, "-m", "lab.load", "--rate", str(rate), "--seconds", str(LOAD_S_MAX)]
        generator = subprocess.Popen(
            [*arguments, *extra, *targets], cwd=ROOT / "tools", stdout=subprocess.PIPE, text=True
        )
        try:
            yield found
        finally:
            generator.send_signal(signal.SIGTERM)
            output, _ = generator.communicate(timeout=60)
            found.update(json.loads(output))

    def show_logs(self) -> None:
        """Print the end of each agent's log, which is deleted with the cluster."""
        for agent in self.agents:
            if agent.log_file.exists():
                last = agent.log_file.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
                print(f"--- {agent.name}: the end of its log", *last, sep="\n")

    def stalls(self) -> list[str]:
        """Return every event-loop stall that an agent's watchdog reported, with its stack trace."""
        found: list[str] = []
        for agent in self.agents:
            if agent.log_file.exists():
                text = agent.log_file.read_text(errors="replace")
                found += [f"{agent.name}: {event}" for event in EVENT_BEGINS.split(text) if _is_stall(event)]
        return found


def _is_stall(event: str) -> bool:
    found = STALL.search(event)
    return float(found[1]) > STALL_TOLERATED_S if found else "event_loop_stalled" in event


def _write_secret(file: Path, text: str) -> None:
    file.touch(mode=0o600)
    file.write_text(text)


def fetch_body(
    address: str, port: int = 8080, path: str = "/", timeout_s: float = 2.0, form: dict[str, str] | None = None
) -> str:
    """Send one HTTP request on a new connection and return the body. A form is posted as a browser would."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout_s)
    try:
        if form is None:
            connection.request("GET", path)
        else:
            connection.request("POST", path, urlencode(form), {"Content-Type": "application/x-www-form-urlencoded"})
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    if response.status != 200:
        raise ApiFailure(response.status, text)
    return text


def kill_container(agent: Agent, task: str) -> None:
    """Kill a task's container or process from outside, simulating a crash."""
    if isinstance(agent.host, NamespaceHost):
        found = run(*agent.host.podman(), "ps", "-q", "--filter", f"label=io.swarmlet.task={task}").split()
        run(*agent.host.podman(), "kill", *found)
        return
    for record in agent.data_directory.glob("containers/*/run"):
        spec = json.loads(record.with_name("spec").read_text())
        if spec["task"] == task:
            os.kill(int(record.read_text().split()[3]), signal.SIGKILL)
            return
    raise RuntimeError(f"no process of task {task}")


@contextmanager
def cluster(
    count: int = 3,
    runtime: str = "podman",
    images: Path | None = None,
    *,
    workers: int = 0,
    sites: Sequence[Site] = (),
    can_lose_power: bool = False,
) -> Iterator[Cluster]:
    """Yield a cluster, and remove it when the block ends for any reason."""
    workspace = Workspace.create()
    try:
        lab = Cluster(workspace, count, runtime, images, workers=workers, sites=sites, can_lose_power=can_lose_power)
        try:
            yield lab
        except BaseException:
            lab.show_logs()
            raise
    finally:
        workspace.close()
