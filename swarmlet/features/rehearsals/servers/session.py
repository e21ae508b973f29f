"""A conversation with a database's client."""

from collections.abc import Awaitable, Callable

from swarmlet._util.channel import Channel
from swarmlet.errors import SwarmletError
from swarmlet.node.exec.requests import ExecRequest

Execute = Callable[[ExecRequest, Channel], Awaitable[int]]
"""Runs a command in one container: `partial((await sessions.require_engine()).execute, container)`."""


class ServerNotRunning(SwarmletError):
    """The container runs no server on the data directory, or none that accepts connections yet."""


class ProfileFailed(SwarmletError):
    """A server could not be measured. The message gives the cause and the remedy, and quotes no data."""
