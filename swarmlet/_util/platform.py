"""The check that this system can run an agent. The rest of the CLI also runs on macOS."""

import sys

from swarmlet.errors import ActionFailed


def require_agent_platform() -> None:
    """Raise `ActionFailed` unless an agent can run here. Call this before importing the agent's modules."""
    if not sys.platform.startswith("linux"):
        raise ActionFailed("UnsuitablePlatform", "this command manages a Linux host: run it on that host")
