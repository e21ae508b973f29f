"""Run scripts of events against the real reconciler and the leader's work on deployments, as etcd-raft's tests do.

A file has commands, each followed by its expected output, which is indented. Lines with `#` are comments.

    nodes NAME...              create the cluster; the last node leads
    tasks IMAGE BEHAVIOUR      what the image's tasks do from now on (see `Scenario._advance`); by default they work
    deploy SERVICE [; ...]     a service is IMAGE with options (see `parse_service`)
    scale SERVICE COUNT | stop SERVICE | start SERVICE | restart SERVICE | resume SERVICE | cancel NUMBER
    node NAME down|up | node NAME joins with COUNT MiB
    elect NAME                 another node leads, and knows only the stored state and the gossip
    wait DURATION              print each change of a deployment with its time, and then the images that serve
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from swarmlet.model.ids import NodeId, ServiceId, service_id
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Health, LastCrash, Liveness, Phase, TaskStatus
from swarmlet.model.quantities import format_duration, parse_duration_s
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.service.rollout import Canary, CanaryAnalysis, FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import DependencyCondition, Resources, ServiceMode, ServiceSpec
from swarmlet.node.settings import NodeSettings
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.services.revision_history import resume_rollout
from swarmlet.workloads.controllers.stacks.commands import build_requested_scale, build_restart
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action
from tests.features.deployments.deployment_builders import STACK, Releases, service
from tests.workloads.controllers.controllers_builders import MIB

INDENT = "    "
TASK_ID = re.compile(r"\b[0-9a-f]{12}\b")
CALM_AFTER_S = 15.0
"""Time passes in steps of a second until nothing has been written for this long, and then in larger ones."""
CRASH_LOOP_RESTARTS = NodeSettings().crash_loop_after


@dataclass
class Scenario(Releases):
    """A cluster whose tasks behave as a script says."""

    behaviours: dict[str, str] = field(default_factory=dict)
    _shown: dict[int, str] = field(default_factory=dict)

    def perform(self, line: str) -> list[str]:
        """Carry out one command, and return its output."""
        match line.split():
            case ["nodes", *names]:
                for name in names:
                    self.add_node(name)
                self.leader = NodeId(names[-1])
            case ["tasks", image, *behaviour]:
                self.behaviours[image] = " ".join(behaviour)
            case ["deploy", *_]:
                self.activate(*map(parse_service, line.removeprefix("deploy").split(";")))
            case ["cancel", number]:
                self.cancel(int(number))
            case ["node", name, ("down" | "up") as condition]:
                self.set_liveness(name, Liveness.DEAD if condition == "down" else Liveness.ALIVE)
            case ["node", name, "joins", "with", memory_mib, "MiB"]:
                self.add_node(name, int(memory_mib))
            case ["elect", name]:
                self.leader = NodeId(name)
                self._passes = IncrementalReconciler()
            case ["wait", duration]:
                return list(self._wait(parse_duration_s(duration)))
            case words:
                self._change_service(words)
        return []

    def _change_service(self, words: list[str]) -> None:
        match words:
            case ["scale", name, count]:
                assert self.commit(build_requested_scale(self.state, identify(name), int(count), self.now))
            case ["restart", name]:
                assert self.commit(build_restart(self.state, identify(name), salt=str(self.now)))
            case [("stop" | "start") as action, name]:
                assert self.commit(
                    build_action(self.state, self.observed, STACK, StackAction(action), [name], self.now)
                )
            case ["resume", name]:
                assert self.commit(resume_rollout(self.state, identify(name), self.now))
            case _:
                raise AssertionError(f"unknown command: {words}")

    def pass_time(self, duration_s: float) -> Iterator[float]:
        """Run the cluster, and yield the elapsed time after each round."""
        began_at = written_at = self.now
        while self.now < began_at + duration_s:
            revision = self.store.revision
            self.run(1)
            yield self.now - began_at
            if self.store.revision != revision:
                written_at = self.now
            if self.now - written_at > CALM_AFTER_S:
                self.now = min(self.now + duration_s // 30, began_at + duration_s)

    def _wait(self, duration_s: float) -> Iterator[str]:
        for elapsed_s in self.pass_time(duration_s):
            for deployment in self.history():
                target = f" (back to {deployment.rollback_to})" if deployment.rollback_to else ""
                reason = f": {TASK_ID.sub('ID', deployment.reason)}" if deployment.reason else ""
                text = f"deployment {deployment.number}{target} {deployment.status}{reason}"
                if self._shown.get(deployment.number) != text:
                    self._shown[deployment.number] = text
                    yield f"{format_duration(elapsed_s)}: {text}"
        yield f"serving: {' '.join(sorted(self.images())) or 'nothing'}"

    def _advance(self, task: Task) -> None:
        status = self.status(task)
        behaviour = self.behaviours.get(task.template.image, "work")
        if behaviour == "never stop" and task.desired is DesiredTaskState.STOP:
            self.publish(task, Phase.STOPPING)
        elif task.desired is DesiredTaskState.STOP or behaviour in ("work", "never stop"):
            super()._advance(task)
        elif behaviour == "go unobserved":
            self.publish(task, Phase.PENDING, is_unobserved=True)
        elif behaviour == "are blocked":
            self.publish(task, Phase.PENDING, is_blocked=True, message="waiting for another task", never_ready=True)
        elif behaviour == "lack the image":
            self.publish(task, Phase.PENDING, message="no such image", missing_image="0", never_ready=True)
        elif behaviour == "cannot start":
            self.publish(task, Phase.PENDING, message="port 80 is in use by another program", never_ready=True)
        elif status is None or status.phase is Phase.PENDING:
            super()._advance(task)
        else:
            self._run_container(task, status, behaviour)

    def _run_container(self, task: Task, status: TaskStatus, behaviour: str) -> None:
        if behaviour == "start slowly":
            self.publish(task, Phase.RUNNING, never_ready=True)
        elif behaviour == "flap":
            self.publish(task, Phase.STARTING)  # a change of readiness moves `changed_at`
            self.publish(task, Phase.RUNNING, Health.HEALTHY, unready=status.ready, in_observation=True)
        elif behaviour == "fail their checks":
            self.publish(task, Phase.RUNNING, Health.UNHEALTHY, message="its health check fails")
        elif behaviour == "listen on another port":
            message = "it listens on port 3000, not 80"
            self.publish(task, Phase.RUNNING, is_misconfigured=True, message=message, never_ready=True)
        elif behaviour.startswith("exit with "):
            code = int(behaviour.split()[-1])
            self.publish(task, Phase.EXITED, exit_code=code, message=f"exited with status {code}" if code else "")
        else:
            assert behaviour == "crash", f"unknown behaviour: {behaviour}"
            self._crash(task)

    def _crash(self, task: Task) -> None:
        """Crash again after a delay that doubles, as under the default restart policy."""
        status = self.status(task)
        assert status is not None
        if status.last_crash is not None and self.now < status.last_crash.at + min(2**status.restarts, 30):
            return
        self.publish(
            task,
            Phase.BACKOFF,
            message="exited with status 1",
            exit_code=1,
            restarts=status.restarts + 1,
            crash_looping=status.restarts + 1 >= CRASH_LOOP_RESTARTS,
            last_crash=LastCrash(at=self.now, by="itself", exit_code=1),
            never_ready=status.never_ready or status.phase is Phase.STARTING,
        )


def identify(name: str) -> ServiceId:
    return service_id(STACK, name)


def parse_service(text: str) -> ServiceSpec:
    """Return the service that is named after its image, with options such as `replicas=3` or `volume`."""
    image, *words = text.split()
    options = dict(word.partition("=")[::2] for word in words)
    spec = service(image, after=options.pop("after", ""), has_volume=options.pop("volume", None) is not None)
    rollout = RolloutPolicy(
        deadline_s=parse_duration_s(options.pop("deadline", "10m")),
        update=UpdatePolicy(failure_action=FailureAction(options.pop("on_failure", "rollback"))),
    )
    fields = {"rollout": rollout, "replicas": int(options.pop("replicas", "1"))}
    if needed := options.pop("needs", ""):
        fields["depends_on"] = {needed: DependencyCondition.STARTED}
    if options.pop("global", None) is not None:
        fields["mode"] = ServiceMode.GLOBAL
    if zone := options.pop("zone", ""):
        fields["placement"] = Placement(constraints=(Constraint(attribute="node.labels.zone", value=zone),))
    if per_node := options.pop("per_node", ""):
        fields["placement"] = Placement(per_node_max=int(per_node))
    if options.pop("stop_first", None) is not None:
        fields["rollout"] = rollout.with_stop_first_order()
    if options.pop("canary", None) is not None:
        fields["rollout"] = rollout.model_copy(update={"canary": Canary(steps=(30, 100), hold_s=10)})
    if options.pop("blue_green", None) is not None:
        fields["rollout"] = rollout.model_copy(update={"blue_green": True})
    if options.pop("analysed_canary", None) is not None:
        canary = Canary(steps=(30,), hold_s=300, analysis=CanaryAnalysis())
        fields["rollout"] = rollout.model_copy(update={"canary": canary})
    if options.pop("job", None) is not None:
        fields["job"] = JobPolicy(retries=0)
    if memory_mib := options.pop("memory_mib", ""):
        reservations = Resources(memory_bytes=int(memory_mib) * MIB)
        fields["template"] = spec.template.model_copy(update={"reservations": reservations})
    assert not options, f"unknown options: {options}"
    return spec.model_copy(update=fields)


def run_script(script: str) -> str:
    """Return a script with the output that its commands have now."""
    scenario = Scenario()
    lines = []
    for line in script.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            lines += [INDENT + output for output in scenario.perform(line)]
    return "\n".join(lines) + "\n"
