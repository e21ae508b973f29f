"""The alerts during a rolling reboot, from all rules that the absence of a host concerns."""

from math import inf

from swarmlet.features.alerts.core.cluster_rules import AlertContext, evaluate_cluster_rules
from swarmlet.features.alerts.core.incidents import IncidentTracker
from swarmlet.features.alerts.core.reboot_rules import check_reboot, hold_expected_conditions
from swarmlet.features.alerts.core.service_rules import evaluate_service_rules
from swarmlet.features.alerts.core.volume_rules import evaluate_volume_rules
from swarmlet.model.alerts import Incident
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.reboots import RebootStep
from tests.features.machines.reboot.rolling import RollingReboot
from tests.workloads.controllers.controllers_builders import a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import deployed, on, report, stateful

ROUND_S = 4.0
"""A longer gap would restart the hold times."""


class Pager:
    """Evaluates the rules for a reboot of n2, which has a database."""

    def __init__(self) -> None:
        self.cluster = deployed(stateful())
        report(self.cluster)
        self.rolling = RollingReboot(self.cluster, ROUND_S)
        self._tracker = IncidentTracker()
        self._incidents: dict[str, Incident] = {}

    @property
    def fired(self) -> set[tuple[str, str]]:
        fired = [incident for incident in self._incidents.values() if not incident.is_inhibited]
        return {(incident.rule, incident.subject) for incident in fired}

    def evaluate(self) -> None:
        cluster = self.cluster
        absent = frozenset(node for node, seen in cluster.nodes.items() if seen.liveness is not Liveness.ALIVE)
        context = AlertContext(
            cluster.state, cluster.observed, NodeId("n1"), cluster.now, frozenset(cluster.nodes), absent
        )
        conditions = []
        for rule in (evaluate_cluster_rules, evaluate_service_rules, evaluate_volume_rules, check_reboot):
            conditions += hold_expected_conditions(context, rule(context))
        changes = self._tracker.evaluate(conditions, list(self._incidents.values()), cluster.now, cluster.now)
        self._incidents.update({incident.id: incident for incident in (*changes.opened, *changes.changed)})


def test_planned_absence_pages_nobody() -> None:
    pager = Pager()
    pager.rolling.start("n2")

    assert pager.rolling.run(pager.evaluate).rebooted == ("n2",)
    assert pager.fired == set()


def test_host_that_does_not_return_pages_once_its_time_is_up() -> None:
    pager = Pager()
    pager.rolling.boot_s[NodeId("n2")] = inf
    pager.rolling.start("n2")

    pager.rolling.run(pager.evaluate)
    for _ in range(30):
        pager.cluster.now += ROUND_S
        pager.evaluate()

    assert {("reboot-failed", "cluster"), ("node-lost", "n2")} <= pager.fired


def test_outage_of_another_stack_pages_during_the_absence() -> None:
    pager = Pager()
    blog = a_service(template=a_template("blog")).model_copy(update={"placement": on("n3")})
    pager.cluster.deploy(a_stack(blog, name="blog"))
    pager.cluster.settle()
    pager.rolling.start("n2")
    pager.rolling.run(pager.evaluate, until=RebootStep.REBOOTING)

    pager.cluster.bad_images.add("web:blog")
    pager.rolling.run(pager.evaluate, until=RebootStep.RECOVERING)

    assert {subject for _, subject in pager.fired} == {"blog.app"}
