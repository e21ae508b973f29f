"""Client methods for alerts, receivers and silences."""

from collections.abc import Sequence

from swarmlet.api.client.calls import Call, Calls, ModeT, call, change, items, path_to
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.alerts import IncidentView, ReceiverRequest, ReceiverView, SilenceRequest, SilenceView

TEST_WITHIN_S = 30.0


class AlertsApi(Calls[ModeT]):
    """Client methods for alerts, receivers and silences."""

    @call
    def list(self, *, resolved: bool = False) -> Call[Sequence[IncidentView]]:
        """List open incidents, and with `resolved` also the resolved ones."""
        return items(path_to("alerts"), IncidentView, all=resolved)

    @call
    def receivers(self) -> Call[Sequence[ReceiverView]]:
        """List the alert receivers."""
        return items(path_to("receivers"), ReceiverView)

    @call
    def set_receiver(self, name: str, wanted: ReceiverRequest) -> Call[WriteReply]:
        """Create or replace an alert receiver."""
        return change("PUT", path_to("receivers", name), WriteReply, wanted)

    @call
    def remove_receiver(self, name: str) -> Call[WriteReply]:
        """Remove an alert receiver."""
        return change("DELETE", path_to("receivers", name), WriteReply)

    @call
    def test_receiver(self, name: str) -> Call[WriteReply]:
        """Send a test notification to a receiver."""
        return change("POST", path_to("receivers", name, "test"), WriteReply).within(TEST_WITHIN_S)

    @call
    def silences(self) -> Call[Sequence[SilenceView]]:
        """List the alert silences."""
        return items(path_to("silences"), SilenceView)

    @call
    def add_silence(self, wanted: SilenceRequest) -> Call[SilenceView]:
        """Create a silence that mutes matching alerts."""
        return change("POST", path_to("silences"), SilenceView, wanted, shown_by="swarmlet alert silence ls")

    @call
    def remove_silence(self, silence: str) -> Call[WriteReply]:
        """Remove an alert silence."""
        return change("DELETE", path_to("silences", silence), WriteReply)
