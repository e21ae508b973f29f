"""Running scripts on a host. A local shell stands in for the remote one; tests/system has real sshd and sudo."""

import io
from collections.abc import Iterator

import pytest

from swarmlet.cli.arguments import InvalidArgument
from swarmlet.features.machines.commands.provisioning.logins import Logins
from swarmlet.features.machines.ssh.connection import HostConnection, HostFailed


@pytest.fixture
def host() -> Iterator[HostConnection]:
    with HostConnection("root@host", lambda command: ["sh", "-c", f"exec {command}"]) as connection:
        yield connection


def test_arguments_and_input_arrive_unchanged(host: HostConnection) -> None:
    hostile = 'a b\'; $(exit 1) "c" *'

    assert host.run('echo "$1"; cat', hostile, stdin=io.BytesIO(b"input\n"), timeout_s=30) == f"{hostile}\ninput"


def test_script_that_fails_before_reading_its_input_reports_its_own_error(host: HostConnection) -> None:
    with pytest.raises(HostFailed, match=r"\Aroot@host: disk is full\Z"):
        host.run("echo 'error: disk is full' >&2; false; cat", stdin=io.BytesIO(bytes(1 << 20)), timeout_s=30)


def test_script_is_ended_at_its_timeout(host: HostConnection) -> None:
    with pytest.raises(HostFailed, match="timed out"):
        host.run("exec sleep 30 >&-", timeout_s=0.05)


def test_refused_login_shows_the_server_s_advice() -> None:
    advice = 'Please login as the user "admin"'

    with HostConnection("root@host", lambda _: ["echo", advice]) as host, pytest.raises(HostFailed, match=advice):
        host.log_in()


@pytest.mark.parametrize("destination", ["-oProxyCommand=x", "-l@host", "root@-F", "host;id", "a b", ""])
def test_destination_cannot_be_an_option_or_a_command(destination: str) -> None:
    with Logins(None) as logins, pytest.raises(InvalidArgument):
        logins.open([destination])


def test_script_outlasts_its_timeout_while_it_prints(host: HostConnection) -> None:
    assert host.run("for n in $(seq 25); do echo $n; sleep 0.1; done", timeout_s=2).endswith("25")


def test_heartbeats_are_no_part_of_a_failure(host: HostConnection) -> None:
    with pytest.raises(HostFailed, match=r"^[^ ]+: no leader$"):
        host.run("exec >&2; echo 'still waiting after 5 s: x'; echo 'swarmlet: no leader'; false", timeout_s=30)


@pytest.mark.parametrize("noise", ["printf no-newline", "echo Welcome; echo"])
def test_output_of_the_login_shell_is_no_part_of_a_result_or_a_failure(noise: str) -> None:
    both_streams = f"{noise}; ({noise}) >&2"
    start_up = f"trap '{both_streams}' EXIT; {both_streams}"
    shown_lines: list[str] = []

    with HostConnection("root@host", lambda command: ["sh", "-c", f"{start_up}; {command}"]) as host:
        assert host.run("echo first; printf last", timeout_s=30, on_line=shown_lines.append) == "first\nlast"
        with pytest.raises(HostFailed, match=r"\Aroot@host: disk is full\Z"):
            host.run("echo disk is full >&2; false", timeout_s=30)

    assert shown_lines == ["first", "last"]


def test_login_shell_that_ignores_the_command_is_no_success() -> None:
    with (
        HostConnection("root@host", lambda _: ["echo", "menu"]) as host,
        pytest.raises(HostFailed, match="login shell"),
    ):
        host.run("true", timeout_s=30)


@pytest.mark.cluster  # which installs fish
def test_backslashes_pass_through_fish() -> None:
    hostile = r"a\\b \' c" + "\\"

    with HostConnection("root@host", lambda command: ["fish", "--no-config", "-c", command]) as host:
        assert host.run('printf "%s" "$1"', hostile, timeout_s=30) == hostile
