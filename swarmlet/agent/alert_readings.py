"""Carries the alerts feature's measurements to the gossip record of this node's problems."""

from swarmlet.model.observed import NodeAlertReadings


class LatestAlertReadings:
    """This node's latest measurements. They are empty before the first sample, and without the alerts feature."""

    def __init__(self) -> None:
        self.current = NodeAlertReadings()

    def update(self, readings: NodeAlertReadings) -> None:
        """Replace the measurements."""
        self.current = readings
