"""Backoff after a failed operation on a task's image or container. Pure. Crashes are handled by `restarts`."""

from swarmlet.node.settings import NodeSettings


class OperationRetries:
    """Counts consecutive failures by cause, and schedules the next attempt."""

    def __init__(self, settings: NodeSettings) -> None:
        self.due_at: float | None = None
        """No operation may begin before this time."""
        self.reason = ""
        """Why the last operation failed. Empty after a success."""
        self.error_type: type[Exception] = Exception
        """The type of the error that `reason` describes."""
        self.damage = ""
        """The engine's last fault. Unlike `reason`, it outlasts the successful steps of the next attempt."""
        self.volume_failures = 0
        """The number of consecutive attempts that ended because a volume could not be mounted."""
        self._have_volumes_changed = False
        self._settings = settings
        self._image_failures = 0
        self._call_failures = 0
        self._resource_failures = 0
        self._damage_failures = 0

    @property
    def missing_image(self) -> bool:
        """True if the image was unavailable on each of the last few attempts."""
        return self._image_failures >= self._settings.image_lacking_after

    @property
    def is_damage_lasting(self) -> bool:
        """True if the engine was at fault in so many attempts that its repairs have evidently failed."""
        return self._damage_failures >= self._settings.damage_reported_after

    def has_failed_with(self, error_type: type[Exception]) -> bool:
        """Return whether `reason` describes an error of this type."""
        return bool(self.reason) and issubclass(self.error_type, error_type)

    def record_pull_failure(self, now: float) -> None:
        """Record a failed image pull and schedule the next attempt."""
        self._image_failures += 1
        self.due_at = now + self._settings.image.delay_s(self._image_failures)

    def record_pull_success(self) -> None:
        """Reset the count of failed image pulls."""
        self._image_failures = 0

    def record_resource_shortage(self, now: float) -> None:
        """Record that the host lacked something needed to create or start the container."""
        self._resource_failures += 1
        self.due_at = now + self._settings.engine.delay_s(self._resource_failures)

    def clear_resource_shortage(self) -> None:
        """Reset the count of failures caused by exhausted host resources."""
        self._resource_failures = 0

    def record_engine_damage(self, now: float) -> None:
        """Record that the node's engine is at fault, and schedule the next attempt."""
        self._damage_failures += 1
        self.damage = self.reason
        self._call_failures = 0  # so that `engine_responded` does not cut this backoff short
        self.due_at = now + self._settings.engine.delay_s(self._damage_failures)

    def clear_engine_damage(self) -> None:
        """Forget the engine's fault, because an attempt has got past it."""
        self.damage = ""
        self._damage_failures = 0

    def record_volume_failure(self, now: float) -> None:
        """Record that a volume could not be mounted. Skip the backoff if the volumes changed during the attempt."""
        self.volume_failures += 1
        self._call_failures = 0  # so that `engine_responded` does not cut this backoff short
        self.due_at = None if self._have_volumes_changed else now + self._settings.volume.delay_s(self.volume_failures)
        self._have_volumes_changed = False

    def record_volume_change(self) -> None:
        """Record that a volume may have become available.

        This ends the current backoff for a volume. If an attempt is in flight instead, it will be retried at once.
        """
        is_backing_off_for_volume = self.volume_failures > 0 and self.due_at is not None
        if is_backing_off_for_volume:
            self.due_at = None
        else:
            self._have_volumes_changed = True

    def record_engine_call_failure(self, now: float) -> None:
        """Record a failed engine call and schedule the next attempt."""
        self._call_failures += 1
        self.due_at = now + self._settings.engine.delay_s(self._call_failures)

    def record_engine_call_success(self) -> None:
        """Reset the count of failed engine calls and clear the failure reason."""
        self.reason = ""
        self._call_failures = 0
        self.volume_failures = 0

    def engine_responded(self) -> None:
        """End a backoff that was caused only by the engine being unreachable."""
        if self._call_failures > 0 and self._image_failures == 0:
            self.due_at = None
            self.reason = ""

    def retry_now(self) -> None:
        """Cancel the backoff and reset the image, damage and call failure counts."""
        self.due_at = None
        self._damage_failures = 0
        self._image_failures = 0
        self._call_failures = 0
