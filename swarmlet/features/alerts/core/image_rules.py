"""Alert rules for the copies of pushed and loaded images. There is one alert per repository."""

from collections.abc import Iterator

from swarmlet.features.alerts.core.cluster_rules import LONG_HOLD_S, AlertContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.alerts.core.volume_rules import REPLICATION_HOLD_S
from swarmlet.features.images.catalog.health import count_copies, find_irreplaceable_images
from swarmlet.model.alerts import AlertRule
from swarmlet.model.bundles import is_bundle_repository
from swarmlet.model.images import owning_stack


def check_image_copies(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each image that is unavailable or has too few copies."""
    for name, image in find_irreplaceable_images(context.state):
        copies = count_copies(context.state, image)
        if not copies.problem:
            continue

        is_lost = copies.available == 0
        rule = AlertRule.IMAGE_UNAVAILABLE if is_lost else AlertRule.IMAGE_UNDER_REPLICATED
        key = AlertKey(rule, image.repository)
        subject = "mounted files" if is_bundle_repository(image.repository) else "image"
        causes = []
        if is_lost:
            causes = [context.node_alert_key(AlertRule.NODE_LOST, node) for node in copies.holders]
        yield AlertCondition(
            key,
            f"{subject} {name}: {copies.problem}",
            f"swarmlet image inspect {name}",
            hold_s=LONG_HOLD_S if is_lost else REPLICATION_HOLD_S,
            is_critical=is_lost,
            stack=owning_stack(image.repository) or "",
            explained_by=tuple(causes),
        )
