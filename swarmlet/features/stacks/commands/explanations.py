"""Format the decisions of the autoscaler, the rollout and the scheduler, for `swarmlet explain`."""

import time
from collections.abc import Iterator

from swarmlet.api.schema import services as schema
from swarmlet.cli.output import format_age, format_count
from swarmlet.model.quantities import format_size

CHANGES_SHOWN_MAX = 5


def format_scaling_explanation(view: schema.ScalingView) -> list[str]:
    """Format the autoscaler's metrics, recommendation and recent changes for a service."""
    lines = [
        f"{view.service}: {format_count(view.replicas, 'task')}, between {view.replicas_min} and {view.replicas_max}"
    ]
    lines += [f"metric    {proposal.why}" for proposal in view.proposals]
    lines += [f"but       {reason}" for reason in view.reasons]

    # The autoscaler does not always follow its recommendation at once, so show both.
    outcome = f"now       {view.recommended} recommended, "
    if view.desired != view.replicas:
        outcome += f"scaling from {view.replicas} to {view.desired}"
    else:
        outcome += f"staying at {view.replicas}"
        if view.changes_at is not None and view.recommended != view.replicas:
            remaining_s = max(0.0, view.changes_at - time.time())
            outcome += f", at least for the next {remaining_s:.0f} s"
    lines.append(outcome)

    for change in view.changes[:CHANGES_SHOWN_MAX]:
        lines.append(f"changed   {format_age(change.at)} ago from {change.before} to {change.after}: {change.why}")
    return lines


def format_rollout_explanation(view: schema.ServiceView) -> Iterator[str]:
    """Format a service's rollout, and what blocks it."""
    yield f"tasks     {view.ready} of {view.desired} ready, {view.outdated} of an earlier revision"
    if view.problem:
        yield f"problem   {view.problem}"
    rollout = view.rollout
    if rollout is None:
        yield "rollout   not started yet"
        return

    kind = "rollback" if rollout.rollback else "rollout"
    yield f"{kind:<9} of revision {rollout.number}, {rollout.state}, started {format_age(rollout.started_at)} ago"
    if rollout.canary_percent is not None:
        yield f"canary    {rollout.canary_percent} %" + (", waiting to be resumed" if rollout.awaits_resume else "")
    if rollout.reason:
        yield f"reason    {rollout.reason}"
    for node, reason in sorted(view.per_node.items()):
        yield f"          {node}: {reason}"


def format_placement_explanation(view: schema.PlacementExplanation) -> Iterator[str]:
    """Format the scheduler's ranking of nodes for a task, with each rule's verdict."""
    if view.task:
        yield f"{view.service}: task {view.task} on {view.node} {view.state}"
        if view.eviction_reason:
            yield f"moving    {view.eviction_reason}"
    elif view.state:  # for a service rather than a task, this says why it has not converged
        yield f"problem   {view.state}"
    for group in view.unplaceable:
        yield f"waiting   {group.count} without a node ({group.reason}){_format_requirements(group)}"

    # The nodes are ranked best first, so the scheduler would choose the first one that accepts the task.
    best_node = next((node.node for node in view.nodes if node.accepted), "no node")
    lead_in = "if scheduled now, it would go to" if view.task else "one more task would go to"
    yield f"placement {lead_in} {best_node}"

    for rank, node in enumerate(view.nodes, start=1):
        verdict = f"rank {rank}" if node.accepted else "refused"
        if view.task and node.node_id == view.node_id:
            verdict += ", current node"
        yield f"{node.node} ({verdict})"
        yield from _format_rule_verdicts(node)


def _format_requirements(tasks: schema.UnplaceableTasksView) -> str:
    requirements = []
    if tasks.cpus:
        requirements.append(f"{tasks.cpus:g} CPUs")
    if tasks.memory_bytes:
        requirements.append(f"{format_size(tasks.memory_bytes)} of memory")
    for kind, count in tasks.devices.items():
        reserves_all_devices = count < 0
        requirements.append(f"{'all' if reserves_all_devices else count} × {kind}")
    requirements += tasks.constraints
    if tasks.platform:
        requirements.append(tasks.platform)
    return f": each requests {', '.join(requirements)}" if requirements else ""


def _format_rule_verdicts(node: schema.NodeVerdictView) -> Iterator[str]:
    """Format each scheduling rule's verdict on a node, rejections first."""
    ordered = sorted(node.rules, key=lambda rule: not rule.refused)
    width = max((len(rule.rule) for rule in ordered), default=0)
    for rule in ordered:
        yield f"  {rule.rule:{width}}  {_format_verdict(rule):8}  {rule.text}"


def _format_verdict(rule: schema.RuleVerdictView) -> str:
    if rule.value is not None:
        return f"{rule.value:g}"
    return "refuses" if rule.refused else "passes"
