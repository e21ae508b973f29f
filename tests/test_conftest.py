"""Tests of the shared test setup."""

import structlog
from typer.testing import CliRunner


def test_in_process_agent_logs_do_not_appear_in_command_output() -> None:
    with CliRunner().isolation() as (stdout, stderr, _):
        structlog.get_logger().info("raft_role_changed")

        assert (stdout.getvalue(), stderr.getvalue()) == (b"", b"")
