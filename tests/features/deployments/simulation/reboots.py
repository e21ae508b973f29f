"""The shell of rolling reboots: the request, the leader's poll, and the hosts that obey its orders."""

from typing import TYPE_CHECKING

from swarmlet.features.machines.reboot import core
from swarmlet.features.machines.upgrade.core import Member, Survey
from swarmlet.features.machines.upgrade.protocol import NodeReport
from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.model.ids import NodeId
from swarmlet.model.reboots import Reboot, RebootStep
from swarmlet.model.transaction import Transaction

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

BOOT_S = 8
HEALTH_TIMEOUT_S = 600.0


class RebootShell:
    def __init__(self, simulation: "ReleaseSimulation") -> None:
        self._sim = simulation

    @property
    def active(self) -> Reboot | None:
        stored = self._sim.state.reboot
        return stored.value if stored and stored.value.is_active else None

    def build_start(self, node: NodeId) -> Transaction:
        """Return the transaction of `machine reboot NODE --yes`, which is empty if that is refused."""
        sim = self._sim
        plan = core.plan_node(node, self._survey(), ServerImpact(sim.inputs))
        if self.active or plan.obstacle:
            return Transaction((), ())
        reboot = Reboot(
            id=str(sim.next_id()),
            nodes=(node,),
            accepted_downtime=plan.downtime,
            accepts_quorum_loss=plan.loses_quorum,
            health_timeout_s=HEALTH_TIMEOUT_S,
            node=node,
            step_started_at=sim.inputs.now,
        )
        return core.build_reboot_write(sim.state, reboot, f"reboot of {node}, with {plan.downtime} down")

    def lead(self) -> None:
        sim = self._sim
        if (reboot := self.active) is None:
            return
        decision = core.decide(reboot, self._survey(), sim.inputs)
        if decision.reboot != reboot:
            reason = decision.reboot.problem or f"reboot: {decision.reboot.activity or 'finished'}"
            sim.commit(core.build_reboot_write(sim.state, decision.reboot, reason))
        sim.propose_all(decision.moves, {})
        if decision.successor is not None:
            sim.transfer_leadership(decision.successor)

    def step_nodes(self) -> None:
        sim = self._sim
        reboot = self.active
        if reboot is None or reboot.node is None or reboot.step is not RebootStep.REBOOTING:
            return
        host = sim.service_hosts[reboot.node]
        if host.is_reachable and sim.has_leader and reboot.boot_id == f"boot{host.boot_count}":
            sim.invariants.check_shutdown(host, reboot)
            sim.disturb("power", reboot.node, BOOT_S)

    def _survey(self) -> Survey:
        sim = self._sim
        members = {}
        for node, host in sim.service_hosts.items():
            report = NodeReport(is_in_sync=True, boot_id=f"boot{host.boot_count}")
            members[node] = Member(node, report) if host.is_reachable else Member(node)
        return Survey(members, frozenset(members), sim.leader, sim.inputs.now)
