"""A fake cluster whose leader also judges the requests of its stack."""

from bisect import bisect_left
from dataclasses import dataclass, field

from swarmlet.dataplane.ingress.outcome_counter import LATENCY_BOUNDS_S, ShapeOutcomes
from swarmlet.features.deployments.probation import verdicts
from swarmlet.features.deployments.probation.verdicts import Batch
from swarmlet.model.deployments import Deployment, Rehearsal
from swarmlet.model.probation import RequestRecord
from swarmlet.model.rehearsals import DataChange, RehearsalOutcome, RehearsalReport, RollbackVerdict
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import ImageUpdate
from tests.features.deployments.deployment_builders import STACK
from tests.features.deployments.test_snapshots import StatefulReleases

LOGIN = "POST /login"
HOME = "GET /"


def outcome(request: str, successes: int = 0, *, took_s: float = 0.05, **failures: int) -> ShapeOutcomes:
    latencies = [0] * (len(LATENCY_BOUNDS_S) + 1)
    latencies[bisect_left(LATENCY_BOUNDS_S, took_s)] = successes
    return ShapeOutcomes(STACK, "app", request, tuple(latencies), **failures)


def describe_update(change: DataChange, *, is_unsafe: bool) -> dict[str, object]:
    """Return the fields of an update whose rehearsal has passed."""
    rollback = RollbackVerdict.UNSAFE if is_unsafe else RollbackVerdict.NOT_TESTED
    report = RehearsalReport(outcome=RehearsalOutcome.PASSED, summary="", data_change=change, rollback=rollback)
    update = ImageUpdate(service="app", old="docker.io/library/app:1", new="docker.io/library/app:2")
    return {"updates": (update,), "rehearsal": Rehearsal(applies=True, report=report)}


@dataclass
class Site(StatefulReleases):
    record: RequestRecord = field(default_factory=lambda: RequestRecord(stack=STACK))
    _state_copy: ClusterState | None = None

    @property
    def state(self) -> ClusterState:
        """A copy of the state, which is made only once for each revision."""
        if self._state_copy is None or self._state_copy.revision != self.store.revision:
            self._state_copy = super().state
        return self._state_copy

    @property
    def current(self) -> Deployment:
        stored = self.state.current_deployment(STACK)
        assert stored is not None
        return stored.value

    def serve(self, *outcomes: ShapeOutcomes, after_s: float = 5.0) -> None:
        """Let time pass, and do what the leader's duty does with the outcomes of the last second."""
        self.now += after_s
        stored = self.state.current_deployment(STACK)
        assert stored is not None
        inputs = self.inputs
        self.record = verdicts.update_record(inputs, stored.value, self.record, [Batch(outcomes, self.now - 1)])
        if probation := verdicts.judge_probation(inputs, stored.value, self.record):
            assert self.commit(verdicts.build_probation_change(self.state, stored, probation))

    def fail_logins(self, count: int = 3, apart_s: float = 30, **failures: int) -> None:
        for _ in range(count):
            self.serve(outcome(LOGIN, **(failures or {"errors": 1})), after_s=apart_s)
        self.serve(after_s=30)

    def update(self, *services: ServiceSpec, change: DataChange, is_unsafe: bool = False, rounds: int = 30) -> None:
        """Deploy an update whose rehearsal has passed."""
        number = self.open(**describe_update(change, is_unsafe=is_unsafe))
        self.activate(*services, takes_snapshot=True, number=number)
        self.run(rounds)


def a_site(*services: ServiceSpec, nodes: tuple[str, ...] = ("n1",)) -> Site:
    """Return a site on which one person has logged in and read a few pages."""
    site = Site.of(*nodes)
    site.restarts_of_bad = 3
    site.bad_images.add("app:bad")
    site.deploy_services(*services)
    site.serve(outcome(LOGIN, 1), outcome(HOME, 4))
    return site
