"""What happens to a one-off command when its client is interrupted."""

import signal
from typing import Any, cast

import pytest

from swarmlet.client import ApiClient
from swarmlet.features.stacks.commands.one_off import run_one_off
from swarmlet.features.stacks.endpoints import REMOVE_ONE_OFF
from swarmlet.features.stacks.schema.one_off import OneOffRequest


class InterruptedClient:
    """Gets a SIGINT in each call. `timeout` sends two: one to the process, and one to its group."""

    has_removed = False

    def call(self, endpoint: object, *_arguments: str, **_options: Any) -> None:
        signal.raise_signal(signal.SIGINT)
        self.has_removed = endpoint is REMOVE_ONE_OFF


def test_a_repeated_signal_does_not_leave_the_command_running() -> None:
    client = InterruptedClient()

    with pytest.raises(KeyboardInterrupt):
        run_one_off(cast(ApiClient, client), "shop.web", OneOffRequest())

    assert client.has_removed
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
