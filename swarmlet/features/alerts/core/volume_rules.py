"""Alert rules for volumes. The alert for a lost node lists its volumes, and suppresses their own alerts."""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.features.alerts.core.cluster_rules import LONG_HOLD_S, SHORT_HOLD_S, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.volumes.core.disks import ShortDisk, describe_disk
from swarmlet.features.volumes.core.health import (
    FaultKind,
    VolumeFault,
    describe_lost_writes,
    find_faults,
    list_joint_losses,
)
from swarmlet.model.alerts import AlertRule
from swarmlet.model.gated_volumes import has_only_routes
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput

REPLICATION_HOLD_S = 300.0
"""How long replicas must be missing before an alert fires. It leaves time for the first copy to a new replica."""
LOSS_ALERT_S = 3600.0
"""How long the incident about a failover stays open."""


def evaluate_volume_rules(context: AlertContext) -> Iterator[AlertCondition]:
    """Evaluate the alert rules for all volumes."""
    if not context.state.volumes:
        return
    inputs = ReconcileInput(context.state, context.observed, context.now, voters=context.voters)
    usage = VolumeUsage(context.state)
    for disk in context.short_disks:
        yield _build_disk_condition(context, disk)
    for stored in context.state.volumes.values():
        volume = stored.value
        # Clones and test restores are not production, so they cause no alerts.
        if context.state.is_copy(volume.stack):
            continue
        for fault in find_faults(inputs, volume, usage=usage):
            # A volume that no service uses may be on a node that was switched off on purpose, which needs no alert.
            if fault.kind is not FaultKind.NODE_LOST or usage.services_of(volume):
                yield from _build_conditions(context, volume, fault)


def _build_disk_condition(context: AlertContext, disk: ShortDisk) -> AlertCondition:
    """Build the one condition for a full disk. It names several stacks, so it belongs to none."""
    is_watched = context.is_filling(disk)
    return AlertCondition(
        context.volume_disk_key(disk),
        describe_disk(context.state, disk, lambda _stack: True),
        "swarmlet status",
        SHORT_HOLD_S,
        is_critical=disk.is_full,
        duplicate_of=(context.node_alert_key(AlertRule.DISK_FILLING, disk.node),) if is_watched else (),
    )


def _build_conditions(context: AlertContext, volume: Volume, fault: VolumeFault) -> Iterator[AlertCondition]:
    """Yield the alert condition for a volume's fault, if that kind of fault has an alert rule."""

    def build(
        rule: AlertRule, hold_s: float, *causes: AlertKey, is_critical: bool = False, dedup_key: str = ""
    ) -> AlertCondition:
        key = AlertKey(rule, volume.name, dedup_key)
        command = f"swarmlet volume inspect {volume.name}"
        return AlertCondition(key, fault.summary, command, hold_s, is_critical, volume.stack, causes)

    match fault.kind:
        case FaultKind.NODE_LOST | FaultKind.DATA_MISSING:
            node_lost = context.node_alert_key(AlertRule.NODE_LOST, volume.node)
            yield build(AlertRule.VOLUME_UNAVAILABLE, LONG_HOLD_S, node_lost, is_critical=True, dedup_key=fault.kind)
        case FaultKind.DISK_FULL | FaultKind.DISK_NEARLY_FULL if not fault.node:  # the volume's own size
            yield build(AlertRule.VOLUME_DISK_FULL, SHORT_HOLD_S, is_critical=fault.kind is FaultKind.DISK_FULL)
        case FaultKind.UNDER_REPLICATED:
            yield build(AlertRule.VOLUME_UNDER_REPLICATED, REPLICATION_HOLD_S)
        case FaultKind.CANNOT_FAIL_OVER:
            yield build(AlertRule.VOLUME_UNDER_REPLICATED, REPLICATION_HOLD_S, dedup_key=fault.kind)
        case FaultKind.WRITES_LOST if volume.last_loss and context.now - volume.last_loss.until < LOSS_ALERT_S:
            # The volumes that a stack has lost with one node are one alert, whose subject is the first of them.
            losses = list_joint_losses(context.state, volume)
            first = context.state.volumes[next(iter(losses))].value
            if first.name != volume.name and next(iter(list_joint_losses(context.state, first))) == first.name:
                return
            is_spared = all(loss.spares_confirmed_writes for loss in losses.values())
            is_critical = not (is_spared and has_only_routes(context.state, volume.stack))
            dedup_key = f"{volume.last_loss.until:.0f}"
            condition = build(AlertRule.VOLUME_FAILOVER, 0.0, is_critical=is_critical, dedup_key=dedup_key)
            summary = describe_lost_writes(context.node_name(volume.last_loss.former_node), losses)
            yield replace(condition, summary=summary)
