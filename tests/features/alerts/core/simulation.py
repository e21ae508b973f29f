"""Simulates faults and planned work on a stack, with the real controllers, alert rules, incidents and deliveries.

A run begins with a random set of lasting faults, and then plays one scenario while leaders change at random. The
scenario states which pages it justifies. The properties:

- Every outage reaches the critical receiver once, and an expected wait does not reach it.
- A critical alert is inhibited only while a critical incident has fired.
- Each kind of lasting fault has its own incident, and every summary is current.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from random import Random

from msgspec.structs import replace

from swarmlet.features.alerts.core.cluster_rules import AlertContext
from swarmlet.features.alerts.core.deliveries import NotificationSchedule
from swarmlet.features.alerts.core.incidents import AlertCondition, IncidentKey, IncidentTracker, truncate_alert_text
from swarmlet.features.alerts.evaluator import RULES
from swarmlet.model.alerts import SILENCES, AlertReceiver, AlertSeverity, Incident
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.revision_links import link_service_revisions
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.spec import DependencyCondition, ServiceSpec
from swarmlet.model.transaction import build_write
from swarmlet.workloads.controllers.outcome import ControllerSettings
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack
from tests.workloads.controllers.volume_builders import stateful

STEP_S = 2
LEADER = NodeId("n1")
APP = ServiceId("web.app")
DB = ServiceId("web.db")
CACHE = ServiceId("web.cache")
MIGRATE = ServiceId("web.migrate")
LEADER_CHANGES_MAX = 2
"""Per scenario. Each restarts the hold times, so it delays a page."""
STALE_S_MAX = 60
PAGE_WITHIN_S = 400
Status = dict[str, object]
"""The arguments of `FakeCluster.publish`."""

LOOPING: Status = {"phase": Phase.BACKOFF, "crash_looping": True, "restarts": 4}
RESTARTING: Status = {"phase": Phase.BACKOFF, "restarts": 2}
UNHEALTHY: Status = {"phase": Phase.RUNNING, "health": Health.UNHEALTHY}
STARTING: Status = {"phase": Phase.RUNNING, "never_ready": True}
PULLING: Status = {"phase": Phase.PULLING, "never_ready": True}
WORKING: Status = {"phase": Phase.RUNNING, "health": Health.HEALTHY}
SUCCEEDED: Status = {"phase": Phase.EXITED, "exit_code": 0}
FAILED: Status = {"phase": Phase.EXITED, "exit_code": 1}


class Violation(AssertionError):
    """A property does not hold."""


class Simulation(FakeCluster):
    """The stack `web` on three voters: `app` uses `db`, which has a volume on n2, and optionally `cache`."""

    def __init__(self, seed: int) -> None:
        super().__init__(settings=ControllerSettings())
        self.random = Random(seed)
        self.incidents: dict[str, Incident] = {}
        self.pages: list[Incident] = []
        self.statuses: dict[tuple[str, int | None], Status] = {}
        """What tasks report in place of becoming ready, by service and slot. The slot None matches all tasks."""
        self._leader_changes_at: list[float] = []
        self._conditions: list[AlertCondition] = []
        self._evaluated: object = None
        self._wake_at = -inf
        self._summary_current_at: dict[str, float] = {}
        self._elect_leader()

        address = Ciphertext(by="", text="")
        receiver = AlertReceiver(name="pager", kind="webhook", server="", address=address, only_critical=True)
        self.commit(build_write(receiver, None))
        dependencies = {"db": DependencyCondition.HEALTHY, "cache": DependencyCondition.STARTED}
        app = a_service("app", 2, depends_on=dependencies).model_copy(update={"optional_dependencies": ("cache",)})
        self.specs = {"db": stateful(name="db"), "cache": a_service("cache", 2), "app": app}
        self.add_node("n2")
        self.deploy(a_stack(self.specs["db"]))
        self.settle()
        self.add_node("n1")
        self.add_node("n3")
        self.redeploy()
        self.settle()

    def redeploy(self, *changed: ServiceSpec) -> None:
        self.specs |= {spec.name: spec for spec in changed}
        self.deploy(link_service_revisions(a_stack(*self.specs.values())))

    def set_status(self, service: str, status: Status | None, slot: int | None = None) -> None:
        """Make a service's tasks report a status, or with None behave normally again."""
        self.statuses.pop((service, slot), None)
        if status is not None:
            self.statuses[service, slot] = status
        self._evaluated = None

    def update_node(self, name: str, **fields: object) -> None:
        self.nodes[NodeId(name)] = replace(self.nodes[NodeId(name)], **fields)

    @contextmanager
    def expect_pages(self, *subjects: str, within_s: int = PAGE_WITHIN_S) -> Iterator[None]:
        """Check that the block and the following `within_s` page exactly once for each subject."""
        self.pages.clear()
        change_count = self.random.randint(0, LEADER_CHANGES_MAX)
        self._leader_changes_at = [self.now + self.random.uniform(0, 100) for _ in range(change_count)]
        yield
        self.run(within_s)
        # A new leader must not page again, also long after the cause has fired.
        self._elect_leader()
        self.run(PAGE_WITHIN_S)

        paged = [incident.subject for incident in self.pages]
        details = [f"{incident.rule}: {incident.summary}" for incident in self.pages]
        if missed := [subject for subject in subjects if subject not in paged]:
            raise Violation(f"the outage of {missed} has paged nobody; pages: {details}")
        if len(paged) > len(subjects):
            raise Violation(f"{'an outage has paged twice' if subjects else 'a needless page was sent'}: {details}")

    def expect_incident(self, text: str) -> None:
        """Check that a fault gets an incident of its own."""
        earlier_ids = set(self.incidents)
        self.run(STALE_S_MAX)
        if not any(text in incident.summary for incident in self._list_fired() if incident.id not in earlier_ids):
            raise Violation(f"no new incident says {text!r}: {[incident.summary for incident in self._list_fired()]}")

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += STEP_S
            if any(at <= self.now for at in self._leader_changes_at):
                self._leader_changes_at = [at for at in self._leader_changes_at if at > self.now]
                self._elect_leader()
            self._evaluate_if_changed()
            self._dispatch()
            self._check_incidents()

    def _advance(self, task: Task) -> None:
        status = self.statuses.get((task.service, task.slot)) or self.statuses.get((task.service, None))
        if status is None or task.desired is DesiredTaskState.STOP:
            super()._advance(task)
        else:
            self.publish(task, **status)

    def _elect_leader(self) -> None:
        self._tracker = IncidentTracker()
        self._schedule = NotificationSchedule()

    def _evaluate_if_changed(self) -> None:
        """Run the controllers, the nodes and the rules, unless nothing has changed. That saves most of the time."""
        inputs = (self.store.revision, dict(self.nodes))
        if inputs == self._evaluated and self.now < self._wake_at:
            return
        self._evaluated = inputs
        outcome = self.reconcile()
        self._wake_at = outcome.wake_at or inf
        self.update_node(LEADER, problems=outcome.problems)
        self.nodes_act()

        self._state = self.state
        voters = frozenset(map(NodeId, ("n1", "n2", "n3")))
        unresponsive = frozenset(id_ for id_, node in self.nodes.items() if node.liveness is not Liveness.ALIVE)
        context = AlertContext(self._state, self.observed, LEADER, self.now, voters, unresponsive)
        self._conditions = [condition for rule in RULES for condition in rule(context)]

    def _dispatch(self) -> None:
        silences = [stored.value for stored in self._state.tables[SILENCES].objects.values()]
        changes = self._tracker.evaluate(self._conditions, list(self.incidents.values()), self.now, self.now, silences)
        self.incidents |= {incident.id: incident for incident in changes.opened + changes.changed}
        for incident in changes.deleted:
            del self.incidents[incident.id]

        attempts = self._schedule.due_attempts(
            self._state, self.incidents.values(), self._conditions, self.now, self.now
        )
        for id_, receiver, delivery in attempts:
            deliveries = {receiver: delivery.model_copy(update={"is_sent": True})}
            self.incidents[id_] = self.incidents[id_].model_copy(update={"deliveries": deliveries})
            self.pages.append(self.incidents[id_])

    def _list_fired(self) -> list[Incident]:
        return [incident for incident in self.incidents.values() if not (incident.is_inhibited or incident.resolved_at)]

    def _check_incidents(self) -> None:
        fired = self._list_fired()
        is_critical_open = any(incident.severity is AlertSeverity.CRITICAL for incident in fired)
        for incident in self.incidents.values():
            is_new = incident.opened_at == self.now
            is_critical = incident.severity is AlertSeverity.CRITICAL
            if is_new and is_critical and incident.is_inhibited and not is_critical_open:
                raise Violation(f"a warning inhibits a critical alert: {incident.summary}")

        for incident in fired:
            key = IncidentKey.from_incident(incident)
            summaries = [truncate_alert_text(other.summary) for other in self._conditions if key in other.implied_keys]
            is_current = not summaries if incident.is_clearing else incident.summary in summaries
            if is_current:
                self._summary_current_at[incident.id] = self.now
            elif self.now - self._summary_current_at.get(incident.id, incident.opened_at) > STALE_S_MAX:
                raise Violation(f"the summary is stale: {incident.summary!r} instead of {summaries}")


Scenario = Callable[[Simulation], None]
