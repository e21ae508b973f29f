"""exec, attach, debug, cp and port-forward with real Podman and real terminals.

The cluster has one voter and two workers. Tasks run on the last worker, so a client at the other takes the longest
path.
"""

import asyncio
import itertools
import json
import os
import socket
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lab import image
from lab.cluster import SWARMLET, Cluster, cluster, eventually, fetch_body
from lab.rpcs import raw_stream
from lab.stolen_node import id_of, posing_as
from lab.terminal import OPEN_API, at_a_terminal, client_environment
from lab.workspace import run
from swarmlet.api.access.forwarding import API_SESSION, ForwardedRequest
from swarmlet.client import ApiClient, ApiError
from swarmlet.client.session import OpenSession
from swarmlet.cluster.transport import RemoteError
from swarmlet.features.sessions.client.tasks import SessionsApi
from swarmlet.features.sessions.endpoints import UPLOAD_TO_TASK
from swarmlet.features.sessions.node_sessions import SESSION_RPC
from swarmlet.model.frozen import encode
from swarmlet.node.exec.archive import END_MARKER
from swarmlet.node.exec.authorized import AuthorizedSessionRequest
from swarmlet.node.exec.frames import FrameType, SessionFailed
from swarmlet.node.exec.requests import AttachRequest, DebugRequest, ExecRequest, UploadRequest
from swarmlet.node.runtime.interface import ContainerRuntimeError
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.sessions import copying
from tests.e2e.test_dashboard_access import a_tunnel
from tests.features.dashboard.dashboard_builders import follow_link
from tests.system.one_service import host_of, in_container, pinned

pytestmark = pytest.mark.full
APP, SAFE = "shop.app", "bank.safe"
PATIENCE_S = 60
STUBBORN = "trap '' HUP TERM PIPE; busybox setsid sleep 901 & sleep 902 & echo begun; exec env -i sleep 903"


class SessionLab:
    def __init__(self, lab: Cluster) -> None:
        self.cluster = lab
        self.voter, self.entry, self.node = lab.agents
        self.token = self.issue("everything", role="admin")
        self.address = f"https://{self.entry.host.address}:8420"
        self.sessions = SessionsApi(ApiClient(self.address, self.token))
        self.env = client_environment(self.entry, self.token)

    def issue(self, name: str, **grant: Any) -> str:
        return str(self.voter.request("POST", "/v1/access/tokens", {"name": name, **grant})["credential"])

    def deploy(self, stack: str, **services: dict[str, Any]) -> None:
        common = {"image": image.NAME, "command": ["web"], "stop_grace_period": "0s", "deploy": pinned(self.node)}
        self.cluster.deploy(
            stack, json.dumps({"services": {name: common | service for name, service in services.items()}})
        )

    def converge(self, *stacks: str) -> None:
        for stack, agent in itertools.product(stacks, (self.voter, self.entry)):
            self.cluster.wait_converged(stack, PATIENCE_S, agent)

    def cli(self, *arguments: str | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [SWARMLET, *arguments], input=stdin, env=self.env, capture_output=True, timeout=120, check=False
        )

    def shell(self, script: str, target: str = APP) -> str:
        """Run a script in the task. It waits for a line first, so it cannot exit before the engine reads its output."""
        return self.sessions.run(target, ["sh", "-c", f"read _; {script}"], b"\n").stdout.decode()

    def wait_for_sleepers(self, count: int) -> None:
        """Wait for `count` sleeping processes in the task's PID namespace, which its debug containers share."""
        task = self.sessions.resolve_task(APP)

        def are_so_many() -> bool:
            listed = in_container(self.node, task, "busybox", "ps")
            return "httpd" in listed and listed.count("sleep 90") == count

        eventually(f"{count} processes sleep", are_so_many, PATIENCE_S, 0.1)

    def wait_until_clean(self) -> None:
        self.wait_for_sleepers(0)
        eventually("no session is noted", lambda: not any(self.node.data_directory.glob("sessions/*")), PATIENCE_S)
        assert "swarmlet-debug" not in run(*host_of(self.node).podman(), "ps", "--all")


@pytest.fixture(scope="module")
def lab() -> Iterator[SessionLab]:
    with cluster(3, "podman", workers=2) as lab:
        for agent in lab.agents:
            agent.start(lab.addresses, *OPEN_API)
        lab.wait_formed(PATIENCE_S)
        found = SessionLab(lab)
        found.deploy(
            "shop",
            app={"init": True},
            console={"command": ["sh"], "tty": True, "stdin_open": True},
            host={"command": ["counter"], "network_mode": "host"},
            member={"x-swarmlet": {"pod": "pair"}},
            partner={"command": ["counter"], "x-swarmlet": {"pod": "pair"}},
        )
        found.deploy("bank", safe={"user": "1000:1000", "cap_drop": ["ALL"], "read_only": True, "tmpfs": ["/scratch"]})
        found.voter.request("PATCH", "/v1/policies/bank", {"level": "restricted"})
        found.converge("shop", "bank")
        yield found
        assert not [
            line
            for agent in lab.agents
            for line in agent.log_file.read_text().split("\n20")
            if "Traceback" in line and "/sessions" in line
        ]


def finished(session: OpenSession) -> tuple[int, str]:
    output = bytearray()
    with session:
        return session.communicate((), output.extend), output.decode()


def tools(script: str, **more: Any) -> DebugRequest:
    return DebugRequest(**{"image": image.NAME, "command": ("sh", "-c", script), **more})


@pytest.mark.cluster
def test_a_terminal_is_raw_follows_its_window_and_is_restored(lab: SessionLab) -> None:
    with at_a_terminal([SWARMLET, "exec", "-it", APP, "sh"], lab.env) as terminal:
        terminal.expect("# ")
        terminal.type("busybox stty size\r")
        terminal.expect("30 100")
        terminal.expect("# ")
        terminal.type("\x10")  # Ctrl-P, which the engine would hold back
        terminal.expect("stty size")
        terminal.type("; sh -c 'until busybox stty size | busybox grep ^41; do sleep 0.1; done; exec sleep 900'\r")
        terminal.expect("30 100")
        terminal.resize(41, 133)
        terminal.expect("41 133")
        lab.wait_for_sleepers(1)
        terminal.type("\x03")
        terminal.expect("# ")
        assert terminal.is_raw
        terminal.type("exit 42\r")

        assert terminal.process.wait(PATIENCE_S) == 42
        assert not terminal.is_raw


@pytest.mark.cluster
def test_output_continues_after_input_eof_and_is_byte_exact(lab: SessionLab) -> None:
    data, script = os.urandom(8 << 20), 'cat; echo "$WORD $PWD" >&2; exit 255'

    done = lab.cli("exec", "-i", "-e", "WORD=a b", "-w", "/www", APP, "--", "sh", "-c", script, stdin=data)

    assert (done.returncode, done.stderr, len(done.stdout), done.stdout == data) == (
        255,
        b"a b /www\n",
        len(data),
        True,
    )


@pytest.mark.parametrize("words", [["exec"], ["exec", "-it"], ["run"], ["task", "debug", "--image", image.NAME]])
def test_streams_through_pipes_are_byte_exact_by_default(lab: SessionLab, words: list[str]) -> None:
    data = os.urandom(1 << 20) + bytes(300_000) + b"no line break"

    done = lab.cli(*words, APP, "--", "cat", stdin=data)

    assert (done.returncode, len(done.stdout), done.stdout == data) == (0, len(data), True), done.stderr


@pytest.mark.parametrize("command", ["exec", "run"])
def test_streams_are_left_unread_if_not_interactive(lab: SessionLab, command: str) -> None:
    done = lab.cli(command, "--interactive=false", APP, "sh", "-c", "cat; echo end", stdin=b"for the next command")

    assert (done.returncode, done.stdout) == (0, b"end\n")


@pytest.mark.parametrize("command", ["exec", "run"])
@pytest.mark.parametrize(
    ("options", "expected"), [([], "tty <typed>"), (["-T"], "pipe <typed>"), (["--interactive=false"], "tty <>")]
)
def test_streams_at_a_terminal_are_those_of_compose(
    lab: SessionLab, command: str, options: list[str], expected: str
) -> None:
    read = "sleep 1" if "--interactive=false" in options else "read line"
    script = f'[ -t 1 ] && kind=tty || kind=pipe; echo begun; {read}; echo "$kind <$line>"'

    with at_a_terminal([SWARMLET, command, *options, APP, "sh", "-c", script], lab.env) as terminal:
        terminal.expect("begun", 20)
        terminal.type("typed\r")

        assert terminal.expect(r"\w+ <\w*>", 20) == expected
        assert terminal.process.wait(PATIENCE_S) == 0


@pytest.mark.parametrize(("program", "status"), [("no-such-program", 127), ("/dev/null", 126)])
def test_run_of_a_program_that_cannot_start_exits_like_compose(lab: SessionLab, program: str, status: int) -> None:
    done = lab.cli("run", "shop.console", program)  # it has no init, which would report the failure itself

    assert (done.returncode, done.stdout) == (status, b"") and program.encode() in done.stderr, done.stderr


def test_streams_of_run_may_exceed_the_log_of_a_replica(lab: SessionLab) -> None:
    done = lab.cli("run", APP, "busybox", "head", "-c", str(25 << 20), "/dev/zero")

    assert (done.returncode, len(done.stdout), done.stdout.strip(b"\0")) == (0, 25 << 20, b"")


@pytest.mark.parametrize(
    ("command", "code"), [(["nope"], 127), (["/etc/hosts"], 126), (["sh", "-c", "kill -9 $$"], 137)]
)
def test_exit_codes_are_those_of_a_shell(lab: SessionLab, command: list[str], code: int) -> None:
    assert lab.sessions.run(APP, command).exit_code == code


def test_short_command_that_ignores_its_input_never_loses_output_silently(lab: SessionLab) -> None:
    done = lab.sessions.run(APP, ["echo", "a"], b"unread")

    assert done.stdout == b"a\n" or b"may have dropped" in done.stderr


def test_inspect_adds_what_the_tasks_node_knows(lab: SessionLab) -> None:
    found = json.loads(lab.cli("inspect", lab.sessions.resolve_task(f"{APP}.1")).stdout)

    assert found["node"] == lab.node.name and '["web"]' in json.dumps(found["snapshot"])


def test_a_command_may_end_before_its_input_does(lab: SessionLab) -> None:
    done = lab.sessions.run(APP, ["sh", "-c", "read a; echo $a; exit 3"], b"y\n" * (8 << 20))

    assert done.exit_code == 3 and (done.stdout == b"y\n" or b"may have dropped" in done.stderr)


@pytest.mark.parametrize("words", [["exec", "-i"], ["task", "debug", "--image", image.NAME]])
def test_a_killed_client_leaves_no_process_also_when_its_input_is_stuck(lab: SessionLab, words: list[str]) -> None:
    argv = [SWARMLET, *words, APP, "--", "sh", "-c", STUBBORN]
    with Path("/dev/zero").open() as endless, subprocess.Popen(argv, stdin=endless, env=lab.env) as client:
        try:
            lab.wait_for_sleepers(3)
        finally:
            client.kill()

    lab.wait_until_clean()


def test_a_session_ends_when_its_credential_is_revoked_and_is_in_the_audit_log(lab: SessionLab) -> None:
    token = lab.issue("leaver", role="viewer", stacks=["shop"], permissions=["exec"])
    with at_a_terminal(
        [SWARMLET, "exec", "-it", APP, "sh", "-c", STUBBORN], client_environment(lab.entry, token)
    ) as terminal:
        terminal.expect("begun")

        lab.voter.request("DELETE", "/v1/access/credentials/leaver")

        terminal.expect("swarmlet: .*(revoked|was interrupted)")
        assert terminal.process.wait(PATIENCE_S) != 0 and not terminal.is_raw
    lab.wait_until_clean()
    records = json.dumps(lab.voter.get("/v1/audit?who=token:leaver"))
    assert "session begins: shop.app: sh" in records and "interrupted" in records and "sleep" not in records


@pytest.mark.cluster
def test_sessions_need_the_exec_permission_for_the_tasks_stack(lab: SessionLab) -> None:
    operator = SessionsApi(ApiClient(lab.address, lab.issue("operator", role="operator")))
    guest = SessionsApi(
        ApiClient(lab.address, lab.issue("guest", role="viewer", stacks=["shop"], permissions=["exec"]))
    )
    root_of_worker = SessionsApi(ApiClient(f"unix://{lab.node.socket}"))

    assert guest.run(APP, ["true"]).exit_code == 0
    for refused in (
        lambda: operator.run(APP, ["true"]),
        lambda: root_of_worker.run(APP, ["true"]),
        lambda: guest.run(lab.sessions.resolve_task(SAFE), ["true"]),
        lambda: guest.connect(SAFE, 8080),
        lambda: guest.debug(APP, tools("true")),
    ):
        with pytest.raises(ApiError) as error:
            refused()
        assert error.value.problem.status == 403


async def test_dashboard_terminal_works_through_a_worker_until_logout(lab: SessionLab) -> None:
    path = f"/v1/tasks/{lab.sessions.resolve_task(APP)}/exec"
    with a_tunnel(**lab.env) as link:
        visitor = await follow_link(link)
        async with visitor.a_tab() as tab:
            await tab.read("terminal", path, body=json.dumps({"command": ["sh"], "stdin": True, "tty": True}))
            await tab.socket.send_bytes(tab.last_id.to_bytes(4) + FrameType.INPUT.frame(b"echo $((6*7)); sleep 901\n"))
            await tab.receive(tab.last_id, lambda frame: b"42" in frame)
            lab.wait_for_sleepers(1)

            await visitor.ask("DELETE /ui/session")

            lab.wait_for_sleepers(0)


async def test_a_stolen_worker_opens_no_session(lab: SessionLab) -> None:
    order = AuthorizedSessionRequest(task=lab.sessions.resolve_task(APP), execute=ExecRequest(command=("true",)))
    forged = ForwardedRequest("POST", f"/v1/tasks/{order.task}/exec", {}, b'{"command": ["true"]}', "unix")

    async with posing_as(lab.entry, lab.cluster) as thief:
        with pytest.raises(RemoteError, match="its role does not allow it"):
            await anext(thief.stream(id_of(lab.node), raw_stream(SESSION_RPC.name), encode(order)))
        with pytest.raises(RemoteError, match="needs a credential"):
            await anext(thief.stream(id_of(lab.voter), raw_stream(API_SESSION.name), msgspec.msgpack.encode(forged)))


@pytest.mark.cluster
def test_attach_types_into_the_tasks_own_program_and_leaves_it_running(lab: SessionLab) -> None:
    with at_a_terminal([SWARMLET, "task", "attach", "-it", "shop.console"], lab.env) as terminal:
        eventually("it is attached", lambda: terminal.is_raw, PATIENCE_S)
        terminal.type("kept=7; echo $((kept * 111))\r")
        terminal.expect("777")
        terminal.type("\x10\x11")
        assert terminal.process.wait(PATIENCE_S) == 0

    with lab.sessions.attach("shop.console", AttachRequest(stdin=True)) as session:
        assert session.communicate([b"exit $kept\n"], len) == 7
    with lab.sessions.attach("shop.host", AttachRequest()) as session:
        assert b"count" in session.read().payload


@pytest.mark.parametrize("target", [SAFE, "shop.member"])
@pytest.mark.cluster
def test_a_debug_container_has_the_network_and_the_processes_of_the_task(lab: SessionLab, target: str) -> None:
    script = "wget -qO- 127.0.0.1:8080; busybox pidof httpd; ls /proc/1/root/www; busybox grep Cap /proc/self/status"

    code, output = finished(lab.sessions.debug(target, tools(f"set -e; {script}; exit 5")))

    assert code == 5 and lab.sessions.resolve_task(target) in output, output
    assert lab.shell("busybox grep Cap /proc/1/status", target) in output


def test_debug_gives_an_interactive_shell_and_cleans_up_background_processes(lab: SessionLab) -> None:
    with at_a_terminal([SWARMLET, "task", "debug", APP, "--image", image.NAME], lab.env) as terminal:
        terminal.expect("# ")
        terminal.type("busybox setsid sleep 900 & busybox stty size\r")
        terminal.expect("30 100")
        terminal.type("exit 9\r")

        assert terminal.process.wait(PATIENCE_S) == 9
    lab.wait_until_clean()


def test_the_stacks_policy_holds_for_debug_and_for_another_user(lab: SessionLab) -> None:
    with pytest.raises(ApiError, match="non-root-user"):
        lab.sessions.execute(SAFE, ExecRequest(command=("true",), user="0"))
    assert (
        finished(lab.sessions.execute(SAFE, ExecRequest(command=("sh", "-c", "exit $(busybox id -u)"), user="7:7")))[0]
        == 7
    )
    lab.voter.request("PATCH", "/v1/policies/bank", {"registries": ["localhost"]})
    for more, rule in (
        ({"user": "0"}, "non-root-user"),
        ({"cap_add": ["SYS_ADMIN"]}, "rule capabilities"),
        ({"image": "example.org/tools:1"}, "rule registries"),
        ({"image": "oci-archive:/etc/shadow"}, "not a registry image"),
    ):
        with pytest.raises(ApiError, match=rule):
            lab.sessions.debug(SAFE, tools("true", **{"image": f"localhost/{image.NAME}", **more}))


@pytest.mark.cluster
def test_a_tree_is_copied_into_a_task_and_back(lab: SessionLab, tmp_path: Path) -> None:
    tree, data = tmp_path / "tree", os.urandom(3_000_001)
    (tree / "empty").mkdir(parents=True)
    (tree / ("größe " * 25)).write_bytes(data)
    (tree / "program").touch(mode=0o700)
    (tree / "link").symlink_to("program")

    assert lab.cli("task", "cp", tree, f"{APP}:/tmp/copy").stdout.startswith(
        b"copied 2 files (3,000,001 bytes) to task"
    )
    lab.shell("cd /tmp/copy; busybox ln -s /etc/passwd out; busybox mkfifo pipe; busybox ln program same")
    back = lab.cli("task", "cp", f"{APP}:/tmp/copy", tmp_path)

    assert b"'copy/out' is a link to '/etc/passwd'" in back.stderr and back.returncode == 0
    (tree / "same").touch()
    run("diff", "-r", "--no-dereference", str(tree), str(tmp_path / "copy"))
    assert (tmp_path / "copy/same").stat().st_mode & 0o777 == 0o700


def test_copy_paths_are_resolved_inside_the_container(lab: SessionLab, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("text")
    lab.shell("cd /tmp; busybox ln -s ../../../../../../../../etc/passwd up; busybox ln -s /www w")

    lab.sessions.upload(SAFE, f"{tmp_path}/.", "/scratch")
    lab.sessions.upload(SAFE, tmp_path / "a", "/scratch/b")
    lab.sessions.upload(APP, tmp_path / "a", "/tmp/w")
    lab.sessions.download(APP, "/tmp/up", tmp_path)
    lab.sessions.download(SAFE, "/scratch/.", tmp_path)

    assert lab.shell("busybox stat -c %n:%u /scratch/*", SAFE).split() == ["/scratch/a:1000", "/scratch/b:1000"]
    assert (tmp_path / "b").read_text() + (tmp_path / "up").read_text() == lab.shell("cat /www/a /etc/passwd")
    with pytest.raises(ApiError, match="no file or directory '/nope'"):
        lab.sessions.download(APP, "/nope", tmp_path)
    with pytest.raises(ApiError, match="or files in /dev"):
        lab.sessions.download(APP, "/dev/shm", tmp_path)
    with pytest.raises(ApiError, match="no directory '/nope'"):
        lab.sessions.upload(APP, tmp_path / "a", "/nope/a")
    with pytest.raises(SessionFailed, match="read-only"):
        lab.sessions.upload(SAFE, tmp_path / "a", "/www")
    with pytest.raises(SessionFailed, match="--max-size"):
        lab.sessions.upload(APP, tmp_path / "a", "/tmp", size_bytes_max=3)


def test_a_hostile_client_plants_no_device_and_no_set_id_file(lab: SessionLab) -> None:
    def upload(kind: bytes) -> None:
        info = tarfile.TarInfo("planted")
        info.type, info.mode = kind, 0o6755
        task = lab.sessions.resolve_task(APP)
        with lab.sessions._open(UPLOAD_TO_TASK, task, UploadRequest(path="/tmp")) as session:
            session.communicate([info.tobuf(), END_MARKER], len)

    upload(tarfile.REGTYPE)
    with pytest.raises(SessionFailed, match="unsupported file type"):
        upload(tarfile.BLKTYPE)

    assert lab.shell("ls -l /tmp/planted").startswith("-rwxr-xr-x")


def test_a_name_does_not_make_the_engine_decompress_the_archive(lab: SessionLab, tmp_path: Path) -> None:
    (tmp_path / "BZh91AY").write_text("plain")

    lab.sessions.upload(APP, tmp_path / "BZh91AY", "/tmp")

    assert lab.shell("cat /tmp/BZh91AY") == "plain"


async def test_stopping_a_container_mid_upload_does_not_bypass_a_read_only_mount(
    lab: SessionLab, tmp_path: Path
) -> None:
    host = host_of(lab.node)
    container = run(
        *host.podman(), "run", "-d", "--network=none", "-v", f"{tmp_path}:/data:ro", image.NAME, "web"
    ).strip()
    engine = PodmanEngine(f"unix://{host.socket}", 1)
    frames = [FrameType.INPUT.frame(tarfile.TarInfo("planted").tobuf() + END_MARKER), FrameType.EOF.frame()]

    class Accomplice:
        async def accept(self) -> None:
            await asyncio.to_thread(run, *host.podman(), "stop", "--time=0", container)

        async def receive(self) -> bytes:
            return frames.pop(0)

    with suppress(ContainerRuntimeError):
        await copying.upload_to_container(engine, container, UploadRequest(path="/data"), Accomplice())
    with pytest.raises(SessionFailed, match="nothing was copied"):
        await copying.upload_to_container(engine, container, UploadRequest(path="/data"), Accomplice())
    await engine.close()

    assert run("ls", "-A", str(tmp_path)) == ""


@pytest.mark.parametrize("frame", [b"", b"\x04\x01", bytes(300_000)], ids=["empty", "short", "long"])
def test_a_malformed_frame_ends_its_session(lab: SessionLab, frame: bytes) -> None:
    with lab.sessions.execute(APP, ExecRequest(command=("sleep", "900"))) as session:
        session._send(frame)

        with pytest.raises(SessionFailed, match="frame"):
            session.read()


@pytest.mark.cluster
def test_a_forwarded_port_reaches_the_tasks_loopback_and_no_port_of_the_host(lab: SessionLab) -> None:
    server = ExecRequest(command=("httpd", "-f", "-p", "127.0.0.1:9000", "-h", "/www"))
    counter = ExecRequest(command=("nc", "-ll", "-p", "9001", "-e", "busybox", "wc", "-c"))

    def counted(address: tuple[str, int]) -> bytes:
        with socket.create_connection(address, PATIENCE_S) as connection, connection.makefile("rb") as answer:
            connection.sendall(bytes(3_000_000))
            connection.shutdown(socket.SHUT_WR)
            return answer.read()

    with lab.sessions.execute(APP, server), lab.sessions.forward(APP, 9000) as forwarder:
        eventually("it answers", lambda: fetch_body(*forwarder.address, timeout_s=20), PATIENCE_S)
    with lab.sessions.execute(APP, counter), lab.sessions.forward(APP, 9001) as forwarder:
        assert (
            eventually("it answers after a half-close", lambda: counted(forwarder.address), PATIENCE_S) == b"3000000\n"
        )
    with pytest.raises(ApiError, match="list port 8421"):
        lab.sessions.connect("shop.host", 8421)
    with pytest.raises(ApiError, match="Connection refused"):
        lab.sessions.connect(APP, 1)


def test_port_forward_outlasts_a_rollout_and_other_sessions_end_with_their_task(lab: SessionLab) -> None:
    before = lab.sessions.resolve_task(APP)
    with (
        at_a_terminal([SWARMLET, "task", "port-forward", APP, ":8080"], lab.env) as terminal,
        lab.sessions.debug(APP, tools("sleep 900")) as debugging,
        lab.sessions.execute(APP, ExecRequest(command=("sleep", "900"))) as command,
    ):
        port = int(terminal.expect(r"(?<=127.0.0.1:)\d+ "))
        assert before in fetch_body("127.0.0.1", port, timeout_s=PATIENCE_S)

        lab.voter.request("POST", f"/v1/services/{APP}/restart?force=1")

        eventually(
            "another task answers", lambda: before not in fetch_body("127.0.0.1", port, timeout_s=20), PATIENCE_S, 0.1
        )
        for session in (debugging, command):
            with suppress(SessionFailed):
                assert finished(session)[0] != 0
    lab.converge("shop")
    lab.wait_until_clean()


def test_restarted_agent_cleans_up_sessions_left_by_a_crash(lab: SessionLab) -> None:
    request = ExecRequest(command=("sh", "-c", STUBBORN))
    with lab.sessions.execute(APP, request) as session, lab.sessions.debug(APP, tools("exec sleep 904")):
        lab.wait_for_sleepers(4)

        lab.node.kill()
        lab.node.start(lab.cluster.addresses, *OPEN_API)

        with pytest.raises(SessionFailed, match="unavailable"):
            finished(session)
    lab.wait_until_clean()
