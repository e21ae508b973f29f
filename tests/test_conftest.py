"""What all tests rely on."""

import structlog
from typer.testing import CliRunner


def test_an_event_of_a_peer_in_this_process_is_no_part_of_a_commands_output() -> None:
    with CliRunner().isolation() as (stdout, stderr, _):
        structlog.get_logger().info("raft_role_changed")

        assert (stdout.getvalue(), stderr.getvalue()) == (b"", b"")
