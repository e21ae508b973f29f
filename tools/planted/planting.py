"""Inject a case's fault on lab hosts. It is confirmed from statuses, logs and responses, never from the diagnosis."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from copy import deepcopy
from pathlib import Path
from threading import Lock
from typing import Any

from lab import image, public_images
from lab.cluster import Cluster, NotYet, cluster, eventually, kill_container, unix_connection
from lab.workspace import run
from planted.case import Case, Services, Sign, Step
from planted.traffic import Visitor
from soaking.machines import give_clock, set_clock

PROGRAMS = {"python": ("python3", "-u", "/app/main.py"), "sh": ("sh", "/app/run.sh")}
FOREIGN_IMAGE = "localhost/reports:2"
"""An image whose /reports is built for another CPU architecture."""
ELF_MACHINE, S390 = slice(18, 20), (22).to_bytes(2, "little")
TAKES_EFFECT_S = 90.0
POLL_S = 1.0
LOG_LINES = 200
STEADY_ROUNDS = 6
"""Two rounds of requests to each host."""
ONE_CHANGE = Lock()
"""The API rejects a deploy that conflicts with five others in a row."""


@contextmanager
def three_hosts() -> Iterator[Cluster]:
    with cluster(images=public_images.store()) as lab:
        _load_foreign_image(lab)
        for agent in lab.agents:
            give_clock(agent)
            agent.start(lab.addresses)
        lab.wait_formed(TAKES_EFFECT_S)
        yield lab


@contextmanager
def planted(lab: Cluster, case: Case) -> Iterator[None]:
    """Deploy a case and inject its fault. Raises `ConditionTimeout` if it has no effect."""
    services = case.services
    visitor = Visitor(case.url, lab.addresses)
    _deploy(lab, case, services)
    try:
        for step in case.steps:
            services = updated(services, step)
            _take(lab, case, services, step)
            if step.visit:
                _visit(visitor, step.visit)
        for sign in case.proof:
            _await(lab, case, sign)
        if not case.is_faulty:
            _await_convergence(lab, case)
        yield
    finally:
        visitor.close()
        for agent in lab.agents if case.runs_alone else ():
            set_clock(agent, 0)
        _change(lab, case, "DELETE")


def compose_file(case: Case, services: Services, hosts: Path) -> str:
    """Build a case's Compose file. `hosts` contains one directory per host."""
    file: dict[str, Any] = {"services": {}, "configs": {}, **deepcopy(case.top)}
    for name, written in services.items():
        service = file["services"][name] = {"image": "python:3", **deepcopy(written)}
        files = service.pop("files", {})
        for key in PROGRAMS.keys() & service.keys():
            service["command"], files[PROGRAMS[key][-1]] = PROGRAMS[key], service.pop(key)
            service.setdefault("init", True)  # as process 1 they would ignore SIGTERM
        for number, (path, text) in enumerate(files.items()):
            file["configs"][f"{name}{number}"] = {"content": text}
            service.setdefault("configs", []).append({"source": f"{name}{number}", "target": path})
        if node := service.pop("node", ""):
            service.setdefault("deploy", {})["placement"] = {"constraints": [f"node.hostname == {node}"]}
        if service.pop("node_clock", False):
            mounts = [f"{hosts / node}/clock.so:/opt/lab.so:ro", f"{hosts / node}/clock:/opt/lab:ro"]
            service.setdefault("volumes", []).extend(mounts)
            service.setdefault("environment", {}).update(LD_PRELOAD="/opt/lab.so", SOAK_CLOCK="/opt/lab")
    return json.dumps(file).replace("$", "$$")


def updated(services: Services, step: Step) -> Services:
    changed = {name: keys and services.get(name, {}) | keys for name, keys in step.update.items()}
    return {name: keys for name, keys in (services | changed).items() if keys}


def _deploy(lab: Cluster, case: Case, services: Services) -> None:
    _change(lab, case, "PUT", {"compose": compose_file(case, services, lab.workspace.path)})


def _change(lab: Cluster, case: Case, method: str, body: object = None) -> None:
    with ONE_CHANGE:
        lab.agents[0].request(method, f"/v1/stacks/{case.stack}", body, TAKES_EFFECT_S)


def _take(lab: Cluster, case: Case, services: Services, step: Step) -> None:
    agents = {agent.name: agent for agent in lab.agents}
    if isinstance(step.wait, Sign):
        _await(lab, case, step.wait)
    elif step.wait:
        _await_convergence(lab, case)
    if step.update:
        _deploy(lab, case, services)
    if step.kill:
        task = lab.tasks(f"{case.stack}.{step.kill}")[0]
        kill_container(agents[task["node"]], task["id"])
    if step.cli:
        lab.agents[0].cli(*(argument.replace("STACK", case.stack) for argument in step.cli))
    for node, ahead_s in step.clock.items():
        set_clock(agents[node], ahead_s)


def _visit(visitor: Visitor, statuses: dict[str, int]) -> None:
    visitor.visit(list(statuses))
    eventually(f"requests get {statuses}", lambda: visitor.has_seen(statuses, STEADY_ROUNDS), TAKES_EFFECT_S, POLL_S)


def _await_convergence(lab: Cluster, case: Case) -> None:
    def has_converged() -> bool:
        stack = lab.agents[0].get(f"/v1/stacks/{case.stack}")
        if stack["state"] != "healthy":
            raise NotYet([(service["name"], service["state"], service["problem"]) for service in stack["services"]])
        return True

    eventually("the stack converges", has_converged, TAKES_EFFECT_S, POLL_S)


def _await(lab: Cluster, case: Case, sign: Sign) -> None:
    def is_seen() -> bool:
        seen = []
        for task in lab.tasks(f"{case.stack}.{sign.service}", everything=True):
            fits = sign.fits_status(task, time.time()) and re.search(sign.message, task["message"])
            log = _log(lab, task["id"]) if fits and sign.log else ""
            if fits and re.search(sign.log, log):
                return True
            seen.append((task["phase"], task["restarts"], task["message"], log[-500:]))
        raise NotYet(seen)

    eventually(repr(sign), is_seen, TAKES_EFFECT_S, POLL_S)


def _log(lab: Cluster, task: str) -> str:
    with closing(unix_connection(lab.agents[0].socket, TAKES_EFFECT_S)) as connection:
        connection.request("GET", f"/v1/tasks/{task}/output?tail={LOG_LINES}")
        response = connection.getresponse()
        lines = response.read().splitlines() if response.status == 200 else []  # or it has no container yet
    return "\n".join(json.loads(line).get("text", "") for line in lines)


def _load_foreign_image(lab: Cluster) -> None:
    program, archive, saved = (lab.workspace.path / name for name in ("reports", "foreign.tar", "foreign-saved.tar"))
    content = bytearray(image.BUSYBOX.read_bytes())
    content[ELF_MACHINE] = S390
    program.write_bytes(content)
    program.chmod(0o755)
    run("tar", "--create", f"--file={archive}", f"--directory={program.parent}", program.name)
    first, *others = lab.hosts
    run(*first.podman(), "import", "--arch=s390x", str(archive), FOREIGN_IMAGE)
    run(*first.podman(), "save", f"--output={saved}", FOREIGN_IMAGE)
    for host in others:
        run(*host.podman(), "load", f"--input={saved}")
