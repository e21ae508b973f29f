"""The leader's decisions in a rolling upgrade: which node is ordered to stage, switch, keep or revert next.

The functions are pure, and all progress is in the stored `Upgrade` record, so any leader can resume.

- One node is restarted at a time: workers, then voters, then the leader, which first transfers its leadership.
- A voter is restarted only if the other voters keep a majority. With one or two voters, they need only be in sync.
- A restarted node is on trial: it reverts by itself if its new agent fails. The trials end once all nodes are healthy,
  and the upgrade succeeds once every node has confirmed that.
- Membership is read in every round, so nodes that join are included, and removed nodes are not waited for.
"""

from collections.abc import Collection, Mapping

from msgspec import Struct

from swarmlet.features.machines.upgrade.protocol import NodeReport, Phase
from swarmlet.model.frozen import FieldOf
from swarmlet.model.ids import NodeId
from swarmlet.model.releases.archives import StoredRelease
from swarmlet.model.releases.upgrades import Upgrade, UpgradeOrder, UpgradeState
from swarmlet.model.voting import majority

STEP_TIMEOUT_S = 900.0
"""The time limit of one step, in addition to the health timeout. Staging may install distribution packages."""
TEXT_CHARS_MAX = 1_000
HEALTHY_PHASES = (Phase.HEALTHY, Phase.KEPT)
NO_REPORT = NodeReport(obstacle="it does not respond: start it, or see 'swarmlet machine rm --force'")
"""Stands in for the report of a node that did not respond to the leader's poll."""


class Member(Struct, frozen=True):
    """A node, with its response to the leader's latest poll."""

    name: str
    report: NodeReport = NO_REPORT
    is_lost: bool = False
    """Whether it has been down for longer than its guard process needs to revert a failed upgrade."""

    def find_obstacle(self, targets: Collection[tuple[str, str]]) -> str:
        """Return why the node cannot be upgraded to a release with these targets, or an empty string."""
        target = self.report.target
        if target is not None and target not in targets:
            python, architecture = target
            return f"the release is not built for Python {python} on {architecture}"
        return self.report.obstacle


class Survey(Struct, frozen=True):
    """The result of polling all nodes once."""

    members: Mapping[NodeId, Member]
    voters: frozenset[NodeId]
    leader: NodeId | None
    now: float

    def rank(self, node: NodeId) -> tuple[bool, bool, str]:
        """Return a node's sort key for the order of restarts: workers first, then voters, and the leader last."""
        return node == self.leader, node in self.voters, self.members[node].name

    def list_ready_voters(self, besides: NodeId) -> list[NodeId]:
        """Return the other voters that are in sync with the leader."""
        other_voters = self.members.keys() & (self.voters - {besides})
        return [voter for voter in other_voters if self.members[voter].report.is_in_sync]

    def may_restart(self, node: NodeId) -> bool:
        """Return whether enough other voters are ready for a node to restart."""
        # With one or two voters, the others can never form a majority, so it suffices that all of them are ready.
        required_count = min(majority(len(self.voters)), len(self.voters) - 1)
        return node not in self.voters or len(self.list_ready_voters(besides=node)) >= required_count


class Decision(Struct, frozen=True):
    """The new upgrade record, to commit if it has changed, and the voter that should take over leadership, if any."""

    upgrade: Upgrade
    successor: NodeId | None = None


def decide(upgrade: Upgrade, survey: Survey) -> Decision:
    """Return the next step of an active upgrade."""
    is_overdue = survey.now - upgrade.step_started_at > STEP_TIMEOUT_S + upgrade.health_timeout_s + upgrade.settle_s
    if upgrade.state is UpgradeState.ROLLING_BACK:
        return _roll_back(upgrade, survey, is_overdue)
    for node, member in survey.members.items():
        if failure := _find_failure(upgrade, upgrade.orders.get(node), member):
            return Decision(begin_rollback(upgrade, f"{member.name}: {failure}", survey.now))
    # A step that has timed out fails the upgrade, unless this very round moves on to the next step.
    decision = _advance(upgrade, survey)
    is_same_step = decision.upgrade.step_started_at == upgrade.step_started_at
    if is_overdue and is_same_step:
        return Decision(begin_rollback(upgrade, f"timed out at: {decision.upgrade.activity}", survey.now))
    return decision


def find_refusals(
    release: StoredRelease, feature_level: int, survey: Survey, pool_targets: Collection[tuple[str, str]] = ()
) -> list[str]:
    """Return the reasons why an upgrade to a release must not start.

    `pool_targets` are the Python versions and architectures that future servers of node pools may have.
    """
    obstacles = {member.name: member.find_obstacle(release.targets) for member in survey.members.values()}
    refusals = []
    for name, obstacle in sorted(obstacles.items()):
        if obstacle:
            refusals.append(f"{name}: {obstacle}")
    for python, architecture in sorted(set(pool_targets) - set(release.targets)):
        refusals.append(f"node pools may need Python {python} on {architecture}: build the release for it too")
    if release.feature_level < feature_level:
        refusals.append(f"the release cannot read feature level {feature_level}: choose a newer one")
    return refusals


def begin_rollback(upgrade: Upgrade, failure: str, now: float) -> Upgrade:
    """Return the record of an upgrade that has failed or was aborted."""
    # A node that has only staged the release still runs the old one, so it needs no rollback.
    orders = {node: order for node, order in upgrade.orders.items() if order is not UpgradeOrder.STAGE}
    fields = {"state": UpgradeState.ROLLING_BACK, "failure": failure[:TEXT_CHARS_MAX], "orders": orders, "node": None}
    return _update(upgrade, "rolling back", step_started_at=now, **fields).upgrade


def _find_failure(upgrade: Upgrade, order: UpgradeOrder | None, member: Member) -> str:
    """Return why a node makes the whole upgrade fail, or an empty string if it does not."""
    report = member.report
    if report is NO_REPORT:
        return "it is down" if member.is_lost else ""
    if report.phase in (Phase.REVERTING, Phase.REVERTED):
        return report.failure or "it has reverted"
    # A node that is still waiting for its turn fails the upgrade if it could not be upgraded.
    is_waiting = order is None and report.release != upgrade.release.id
    if is_waiting:
        return member.find_obstacle(upgrade.release.targets)
    return ""


def _advance(upgrade: Upgrade, survey: Survey) -> Decision:
    """Return the next step of an upgrade in which no node has failed."""
    members = survey.members
    orders = upgrade.orders
    now = survey.now
    # Do nothing while any node is unreachable or behind in the Raft log.
    absent_names = [member.name for member in members.values() if not member.report.is_in_sync]
    if absent_names:
        return _update(upgrade, f"{min(absent_names)}: waiting for its agent")

    # A node is pending until it runs the new release and, if this upgrade restarted it, has become healthy.
    pending = []
    for node, member in members.items():
        is_settling = node in orders and member.report.phase not in HEALTHY_PHASES
        if member.report.release != upgrade.release.id or is_settling:
            pending.append(node)

    # All nodes are healthy on the new release. Order the restarted ones to keep it, so that they no longer revert by
    # themselves, and succeed once they have all confirmed.
    if not pending:
        ordered_nodes = members.keys() & orders.keys()
        if all(members[node].report.phase is Phase.KEPT for node in ordered_nodes):
            return _update(upgrade, "", state=UpgradeState.SUCCEEDED, node=None, step_started_at=now)
        keep_orders = dict.fromkeys(orders, UpgradeOrder.KEEP)
        # Restart the step's timeout only when the orders are first given, not in every round.
        changes = {} if keep_orders == orders else {"orders": keep_orders, "step_started_at": now}
        return _update(upgrade, "confirming the release on all nodes", **changes)

    # Finish the node that already has an order before starting another. Each node is ordered to stage (install) the
    # release and then to switch to it (restart), after which it must stay healthy for the settle time.
    node = min(pending, key=lambda node: (node not in orders, survey.rank(node)))
    name = members[node].name
    report = members[node].report
    if node not in orders:
        return _give_order(upgrade, survey, node, UpgradeOrder.STAGE, "installing")
    if orders[node] is not UpgradeOrder.STAGE:
        # The node was already ordered to switch, so only report its progress.
        activity = "restarting" if report.release != upgrade.release.id else report.problem or "settling"
        return _update(upgrade, f"{name}: {activity}")
    if report.phase is not Phase.STAGED:
        return _update(upgrade, f"{name}: {report.problem or 'installing'}")
    # The release is installed. The restart may first have to wait for other voters, or for a change of leader.
    if preparation := _prepare_restart(upgrade, survey, node, pending):
        return preparation
    return _give_order(upgrade, survey, node, UpgradeOrder.SWITCH, "restarting")


def _roll_back(upgrade: Upgrade, survey: Survey, is_overdue: bool) -> Decision:
    """Return the next step of a rollback, which reverts one node at a time."""
    members = survey.members
    # Wait for the node that is currently reverting, unless it is down or takes too long.
    member = members.get(upgrade.node) if upgrade.node else None
    has_reverted = member is not None and member.report.is_in_sync and member.report.phase is Phase.REVERTED
    if member is not None and not has_reverted:
        if not (member.is_lost or is_overdue):
            return Decision(upgrade)
        # Continue without this node. Its revert order stays in the record, so it reverts when it returns.
        failure = f"{upgrade.failure}; {member.name} has not confirmed its rollback"[:TEXT_CHARS_MAX]
        return _update(upgrade, upgrade.activity, node=None, failure=failure)

    pending = []
    for node, order in upgrade.orders.items():
        if node in members and order is not UpgradeOrder.REVERT:
            pending.append(node)
    if not pending:
        return _update(upgrade, "", state=UpgradeState.ROLLED_BACK, node=None)

    # Revert a node that is failing or restarting before the healthy nodes.
    node = min(pending, key=lambda node: (members[node].report.phase in HEALTHY_PHASES, survey.rank(node)))
    needs_restart = members[node].report.phase is not Phase.REVERTED
    preparation = _prepare_restart(upgrade, survey, node, pending) if needs_restart else None
    # An overdue leadership transfer is skipped, but a wait that protects the quorum never is.
    is_leadership_transfer = preparation is not None and preparation.successor is not None
    if preparation is not None and not (is_leadership_transfer and is_overdue):
        return preparation
    return _give_order(upgrade, survey, node, UpgradeOrder.REVERT, "rolling back")


def _prepare_restart(upgrade: Upgrade, survey: Survey, node: NodeId, pending: Collection[NodeId]) -> Decision | None:
    """Return what must happen before a node restarts (a wait for quorum or a leadership transfer), or None."""
    name = survey.members[node].name
    if not survey.may_restart(node):
        return _update(upgrade, f"{name}: waiting for other voters, since its restart would lose the quorum")

    ready_voters = survey.list_ready_voters(besides=node)
    if node == survey.leader and ready_voters:
        # A voter that needs no further restart is preferred.
        successor = min(ready_voters, key=lambda voter: (voter in pending, voter))
        return Decision(_update(upgrade, f"{name}: transferring leadership").upgrade, successor)
    return None


def _give_order(upgrade: Upgrade, survey: Survey, node: NodeId, order: UpgradeOrder, activity: str) -> Decision:
    """Return the decision that gives one node a new order, and restarts the step's timeout."""
    orders = upgrade.orders | {node: order}
    name = survey.members[node].name
    return _update(upgrade, f"{name}: {activity}", orders=orders, node=node, step_started_at=survey.now)


def _update(upgrade: Upgrade, activity: str, /, **fields: FieldOf[Upgrade]) -> Decision:
    """Return the decision that changes the record's progress text (`activity`) and the given fields."""
    return Decision(upgrade.model_copy(update={"activity": activity[:TEXT_CHARS_MAX], **fields}))
