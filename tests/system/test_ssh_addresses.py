"""`ssh://` addresses, with a real sshd and a real agent."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from lab import distribution, image
from lab.backup_servers import SSHD, why_no_sftp
from lab.cluster import ROOT, SWARMLET, Cluster, cluster, eventually, fetch_body
from lab.hosts import why_no_namespaces
from lab.ports import a_free_port
from lab.servers import USER, prepare_root, server_lab
from lab.terminal import at_a_terminal
from lab.workspace import run
from swarmlet.api.relay import INSTALLED_PROGRAM, render_sudoers_rule
from swarmlet.client import ApiClient
from swarmlet.client.errors import NoAgentError
from swarmlet.client.ssh import SshDestination
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.stacks.endpoints import STREAM_LOGS, LogsQuery
from tests.e2e.test_dashboard_access import a_tunnel, check_tunnel
from tests.features.images.archive_builders import write_docker_archive

pytestmark = pytest.mark.full
APP, DEADLINE_S = "shop.app", 60
HOSTS = ("good", "stopped", "bare", "impostor", "down")
"""Aliases: a working host, one without a running agent, one without swarmlet, a wrong host key and a closed port."""


@pytest.fixture(scope="module")
def one() -> Iterator[Cluster]:
    if reason := why_no_namespaces() or why_no_sftp():
        pytest.skip(reason)
    with cluster(1, "podman") as lab:
        lab.start(timeout_s=2 * DEADLINE_S)
        service = {"image": image.NAME, "command": ["sh", "-c", "web & counter"], "stop_grace_period": "0s"}
        lab.deploy("shop", json.dumps({"services": {"app": service}}))
        lab.wait_converged("shop", DEADLINE_S)
        yield lab


@pytest.fixture(scope="module")
def sshd_log(one: Cluster) -> Iterator[Path]:
    """Start sshd, and point this process's `ssh` at it. Forwarding is disabled, and the login shell is noisy."""
    folder, port = one.workspace.path / "ssh", a_free_port()
    folder.mkdir()
    Path("/run/sshd").mkdir(exist_ok=True)
    for name in ("host_key", "key"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name))
    (folder / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host_key\nAuthorizedKeysFile {folder}/key.pub\n"
        "PidFile none\nStrictModes no\nUsePAM yes\nDisableForwarding yes\nAcceptEnv SWARMLET_ADDR PROGRAMS\n"
        "ForceCommand echo welcome; PATH=$PROGRAMS; $SSH_ORIGINAL_COMMAND\n"
    )
    host_key, other_key = ((folder / name).read_text() for name in ("host_key.pub", "key.pub"))
    (folder / "known_hosts").write_text(f"lab {host_key}other {other_key}")
    (folder / "config").write_text(
        f"Host stopped\nSetEnv PROGRAMS={SWARMLET.parent} SWARMLET_ADDR=unix://{folder}/none.sock\n"
        f"Host bare\nSetEnv PROGRAMS=/none\nHost impostor\nHostKeyAlias other\nHost down\nPort {a_free_port()}\n"
        f"Host *\nHostName 127.0.0.1\nPort {port}\nHostKeyAlias lab\nIdentityFile {folder}/key\nBatchMode yes\n"
        f"UserKnownHostsFile {folder}/known_hosts\nRequestTTY force\n"
        f"SetEnv PROGRAMS={SWARMLET.parent} SWARMLET_ADDR=unix://{one.agents[0].socket}\n"
    )
    (folder / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/config "$@"\n')
    (folder / "ssh").chmod(0o755)
    log = folder / "log"
    one.workspace.spawn([str(SSHD), "-D", "-e", "-f", str(folder / "sshd_config")], log)
    eventually("sshd listens", lambda: "Server listening" in log.read_text(), DEADLINE_S)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        patch.setenv("XDG_RUNTIME_DIR", str(one.workspace.path))
        patch.setenv("SWARMLET_ADDR", "ssh://down,ssh://root@good")
        yield log
        for host in HOSTS:
            program, *rest = SshDestination(host, "root").build_command("true")
            run(program, "-Oexit", *rest, check=False)


def cli(*arguments: str | Path, stdin: bytes = b"", env: dict[str, str] | None = None) -> bytes:
    done = subprocess.run([SWARMLET, *arguments], input=stdin, env=env, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def count_relays(one: Cluster) -> int:
    """Count the relays of this lab, and the ssh processes that started them."""
    count = 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_relay = (process / "cmdline").read_bytes().endswith(b"dial-stdio\0")
            count += is_relay and bytes(one.workspace.path) in (process / "environ").read_bytes()
    return count


def test_commands_share_one_handshake_and_leave_no_process(one: Cluster, sshd_log: Path, tmp_path: Path) -> None:
    content = os.urandom(3 << 20)
    cli("image", "push", write_docker_archive(tmp_path / "image", content), "shop/big:1")
    handshakes = sshd_log.read_text().count("Accepted publickey")

    assert len(cli("image", "save", "shop/big:1", "--file", "-")) > len(content)
    assert cli("exec", "-i", APP, "--", "cat", stdin=content) == content
    eventually("the task's usage is sampled", lambda: b"shop" in cli("top"), DEADLINE_S)

    assert sshd_log.read_text().count("Accepted publickey") == handshakes
    eventually("the relays have ended", lambda: count_relays(one) == 0, DEADLINE_S)


@pytest.mark.usefixtures("sshd_log")
def test_port_forward_works_until_interrupted(one: Cluster) -> None:
    with at_a_terminal([SWARMLET, "task", "port-forward", APP, ":8080"], dict(os.environ)) as terminal:
        port = int(terminal.expect(r"(?<=127.0.0.1:)\d+ "))
        assert "node1" in fetch_body("127.0.0.1", port, timeout_s=DEADLINE_S)
    eventually("the relays have ended", lambda: count_relays(one) == 0, DEADLINE_S)


@pytest.mark.usefixtures("sshd_log")
def test_killed_client_leaves_no_process(one: Cluster) -> None:
    with subprocess.Popen([SWARMLET, "logs", "--follow", APP], stdout=subprocess.PIPE) as following:
        try:
            assert following.stdout is not None and b"count" in following.stdout.readline()
            assert count_relays(one) > 0
        finally:
            following.send_signal(signal.SIGKILL)
    eventually("the relays have ended", lambda: count_relays(one) == 0, DEADLINE_S)


@pytest.mark.usefixtures("sshd_log")
def test_client_fails_over_and_streams(one: Cluster) -> None:
    client = ApiClient(("ssh://down", "ssh://stopped", "ssh://good"))

    assert client.call(GET_STATUS).leader == "node1"
    with closing(
        client.stream(STREAM_LOGS, one.tasks(APP)[0]["id"], query=LogsQuery(follow=True), may_idle=True)
    ) as lines:
        assert "count" in next(lines).text
    eventually("the relays have ended", lambda: count_relays(one) == 0, DEADLINE_S)


@pytest.mark.usefixtures("sshd_log")
def test_unrepeatable_request_fails_over_from_a_stopped_agent() -> None:
    assert cli(
        "auth", "token", "ci", "--role", "viewer", env={**os.environ, "SWARMLET_ADDR": "ssh://stopped,ssh://good"}
    )


@pytest.mark.usefixtures("sshd_log")
@pytest.mark.parametrize(
    ("host", "message"),
    [
        ("down", "Connection refused.*check that 'ssh down' logs you in"),
        ("impostor", "Host key verification failed"),
        ("bare", "not found.*install swarmlet"),
        ("stopped", "no agent is listening on .*none.sock"),
    ],
)
def test_failure_names_its_cause(host: str, message: str) -> None:
    with pytest.raises(NoAgentError, match=message):
        ApiClient(f"ssh://{host}").call(GET_STATUS)


def test_sudoers_rule_admits_a_user_who_is_then_named_in_the_audit_log(one: Cluster) -> None:
    try:
        prepare_root("bookworm", preinstalled=False)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    with server_lab() as lab:
        server = lab.create()
        # The server gets the program without its dependencies, and a hard link to the agent's socket.
        package = server.path("/usr/lib/python3/dist-packages/swarmlet")
        shutil.copytree(ROOT / "swarmlet", package, ignore=distribution.NOT_COPIED)
        server.path(INSTALLED_PROGRAM).write_text("#!/usr/bin/python3\nfrom swarmlet.main.entry import main\nmain()\n")
        (server.directory / "containers/api.sock").hardlink_to(one.agents[0].socket)
        server.run(f"chmod 755 {INSTALLED_PROGRAM}; mkdir /etc/swarmlet")
        server.path("/etc/swarmlet/node.toml").write_text('data_dir = "/var/lib/containers"\n')
        cli("context", "create", "lab", f"ssh://{USER}@{server.address}", env=lab.environment)

        with pytest.raises(AssertionError, match=r"a password is required.*add the sudoers rule"):
            cli("--context", "lab", "status", env=lab.environment)
        server.path("/etc/sudoers.d/swarmlet").write_text(render_sudoers_rule(int(server.run(f"id -u {USER}"))))
        cli("--context", "lab", "auth", "token", "from-ssh", "--role", "viewer", env=lab.environment)

        records = one.agents[0].get(f"/v1/audit?source=ssh:{USER}")["items"]
        assert {(record["who"], record["source"]) for record in records} == {(f"unix:root ({USER})", f"ssh:{USER}")}


@pytest.mark.usefixtures("sshd_log")
async def test_dashboard_opens_through_a_tunnel_without_an_open_api_port() -> None:
    with a_tunnel() as link:
        await check_tunnel(link, "unix:root")
