"""Horizontal autoscaling settings and stored state, using the terms of the Kubernetes HPA.

Source: https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/ (algorithm, behavior).
"""

import hashlib

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel, encode
from swarmlet.model.ids import ServiceId
from swarmlet.model.texts import EncryptedSpecText, EncryptedText, PublicName, PublicSetting

METRICS_MAX = 8
"""Per service. Each metric is scraped from every task."""
STABILIZATION_S = 300.0
STABILIZATION_S_MAX = 3_600.0
"""This limit and the default are the same as in Kubernetes."""

AUTOSCALING = "autoscaling/"


class PrometheusMetric(FrozenModel):
    """An autoscaling metric scraped from each task at `http://TASK:port/path`, summed over all matching series."""

    port: int = Field(ge=1, le=65535)
    path: EncryptedSpecText = "/metrics"
    name: PublicName
    labels: dict[PublicName, PublicSetting] = Field(default_factory=dict)
    target_average: float = Field(gt=0)
    """Target value per task. For a counter, the rate per second."""

    @property
    def key(self) -> str:
        """A short hash that identifies the metric in gossip."""
        # The target is replaced by a constant, so that changing it does not change the metric's identity.
        normalized = PrometheusMetric(
            port=self.port, path=self.path, name=self.name, labels=dict(sorted(self.labels.items())), target_average=1.0
        )
        return hashlib.sha256(encode(normalized)).hexdigest()[:6]


class Autoscale(FrozenModel):
    """A service's autoscaling settings. A target of 0 percent disables that metric."""

    replicas_min: int = Field(default=1, ge=1)
    replicas_max: int = Field(ge=1)
    cpu_percent: int = Field(default=0, ge=0)
    """Target average over all tasks, relative to the reservation, or to the limit if there is no reservation."""
    memory_percent: int = Field(default=0, ge=0)
    metrics: tuple[PrometheusMetric, ...] = ()
    stabilization_s: float = Field(default=STABILIZATION_S, ge=0)
    """How long a lower count must be recommended before it is applied."""

    def clamp_replicas(self, replicas: int) -> int:
        """Clamp a replica count to the configured minimum and maximum."""
        return max(self.replicas_min, min(replicas, self.replicas_max))


class ReplicaRecommendation(FrozenModel):
    """The recommended replica count from a point in time until the next recommendation."""

    since: float
    replicas: int
    """The highest count, if several recommendations were merged."""


class ScaleChange(FrozenModel):
    """A past scaling event and its reason."""

    at: float
    before: int
    after: int
    why: EncryptedText


class AutoscalerState(StoredModel, key=AUTOSCALING + "{service}"):
    """The autoscaler's state for one service, stored so that it survives a leader change.

    The chosen replica count itself is in the service's `replicas`.
    """

    service: ServiceId
    levels: tuple[ReplicaRecommendation, ...]
    """The past recommendations, oldest first, covering the stabilization window."""
    seen_at: float = 0.0
    """Time of the last recorded evaluation. Written on each change, and periodically while a scale-down is pending."""
    moves: tuple[tuple[float, int], ...] = ()
    """(timestamp, replica delta) of each scaling event that still counts against the rate limit."""
    changes: tuple[ScaleChange, ...] = ()
    """Recent scaling events, for display."""
