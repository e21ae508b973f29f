"""The shipped units under real systemd: the agent works with and without root, and its sandbox holds."""

import re
import stat
import sys
from collections.abc import Iterator

import pytest

from lab.cluster import ROOT, eventually, fetch_body
from lab.forges import TOKEN
from lab.outbound import ALLOW_LOOPBACK
from lab.systemd import USER, USER_ID, SystemdHost, systemd_host, why_no_systemd

pytestmark = pytest.mark.full

STACK = """
services:
  web:
    image: swarmlet.internal/shop/web:1
    command: [sh, -c, 'cat /greeting /run/secrets/word >/data/index.html; exec httpd -f -p 8080 -h /data']
    user: nobody
    ports: ["PORT:8080"]
    configs: [greeting]
    secrets: [word]
    volumes: [data:/data, /tmp/files-PORT/uploads:/uploads, device:/device]
    x-swarmlet: {readiness: {tcp: {port: 8080}, interval: 1s}}
volumes:
  data:
  device: {driver_opts: {type: none, o: bind, device: /tmp/files-PORT/device}}
configs:
  greeting: {content: "hello "}
secrets:
  word: {environment: WORD}
"""
SESSIONS = """
    set -e; cd "$(mktemp -d)"
    printf "hello world" >page; swarmlet task cp page shop.web:/data/ >/dev/null
    swarmlet task cp shop.web:/data/page b >/dev/null; cat b
    swarmlet task debug shop.web --image swarmlet-demo:latest cat /proc/1/root/data/page
    swarmlet task port-forward shop.web 18080:8080 >/dev/null 2>&1 &
    until busybox wget -Y off -qO- http://127.0.0.1:18080/ 2>/dev/null; do sleep 0.2; done; kill $!
    swarmlet exec shop.web sh -c 'cat /data/page; exec sleep 900' >said &
    until [ -s said ]; do sleep 0.2; done; kill $!; cat said
    while swarmlet exec shop.web busybox pidof sleep >/dev/null; do sleep 0.2; done
    while podman --remote ps --all | grep -q swarmlet-debug; do sleep 0.2; done
"""
ATTEMPTS = {
    "write a program": "open('/usr/bin/planted', 'w')",
    "add an account": "open('/etc/passwd', 'a')",
    "change Podman's policy": "open('/etc/containers/policy.json', 'a')",
    "add a unit": "open('/run/systemd/system/planted.service', 'w')",
    "change root's profile": "open('/root/.profile', 'a')",
    "read root's SSH key": "open('/root/.ssh/planted')",
    "name a program for core dumps": "os.open('/proc/sys/kernel/core_pattern', os.O_WRONLY)",
    "leave its control group": "os.open('/sys/fs/cgroup/cgroup.procs', os.O_WRONLY)",
    "mount": "call('mount', '-t', 'tmpfs', 'tmpfs', '/srv')",
    "make a user namespace": "call('unshare', '--user', 'true')",
    "enter the host's mounts": "call('nsenter', '--mount', '--target=1', 'true')",
    "make a disk": "os.mknod(f'/tmp/disk{os.getpid()}', 0o60600, os.makedev(8, 0))",
    "make a set-user-ID file": "os.chmod('/image.tar', 0o4755)",
    "change its root": "call('chroot', '/', 'true')",
}
INTRUDER = f"""
import os, subprocess
def call(*words):
    subprocess.run(words, check=True, capture_output=True)
for name, attempt in {ATTEMPTS!r}.items():
    try:
        exec(attempt)
    except (OSError, subprocess.CalledProcessError):
        print(name)
"""
SERVE_REPOSITORY = """
import json, sys, tempfile, time
from pathlib import Path
from lab.forges import StandInForge

forge = StandInForge(Path(tempfile.mkdtemp()))
web = {"image": "swarmlet-demo:latest", "pull_policy": "never", "command": ["sleep", "600"], "stop_grace_period": "0s"}
forge.check_out(forge.directory / "checkout").push({"compose.yaml": json.dumps({"services": {"web": web}})})
Path(sys.argv[1]).write_text(forge.url)
time.sleep(600)
"""


@pytest.fixture(scope="module")
def host() -> Iterator[SystemdHost]:
    if reason := why_no_systemd():
        pytest.skip(reason)
    with systemd_host() as created:
        yield created


def deploy_and_restart(host: SystemdHost, user: str, port: int, settings: str = "") -> None:
    """Check that one container keeps serving while the agent is restarted and finally stopped."""
    systemctl = "systemctl" if user == "root" else "systemctl --user"
    host.path("/stack.yaml").write_text(STACK.replace("PORT", str(port)))
    host.type(f"{systemctl} start podman.socket; podman --remote import /image.tar swarmlet-demo:latest", user)
    host.type(f"swarmlet init --set name=node1 --set 'outbound.allow={ALLOW_LOOPBACK}' {settings}", user)
    host.type("swarmlet policy set --vulnerabilities ignore", user)  # or it would download the database
    host.type(f"mkdir -p /tmp/files-{port}/device; swarmlet policy allow shop /tmp/files-{port}", user)
    # Another import has another image id, so that Podman has to pull this one from the agent.
    pushed = "podman --remote import -c ENV=PUSHED=1 /image.tar web && podman --remote save web"
    host.type(f"{pushed} | swarmlet image push - shop/web:1 && podman --remote rmi web", user)

    host.type("WORD=world swarmlet deploy shop -f /stack.yaml --timeout 60", user)

    assert eventually("the port answers", lambda: fetch_body(host.address, port), 30) == "hello world"
    assert host.type(SESSIONS, user) == "hello world" * 4
    host.type(f"echo row | tee /tmp/files-{port}/uploads/file /tmp/files-{port}/device/file", "root")
    assert host.type("swarmlet exec shop.web cat /uploads/file /device/file", user).split() == ["row", "row"]
    containers = host.type("podman --remote ps -q", user)
    host.type(f"{systemctl} restart swarmlet", user)
    eventually("it has its task again", lambda: " healthy" in host.type("swarmlet ps", user), 60, 0.5)
    host.type(f"{systemctl} stop swarmlet", user)
    assert fetch_body(host.address, port, timeout_s=20) == "hello world"
    assert host.type("podman --remote ps -q", user) == containers


def outlive_lease(host: SystemdHost, user: str) -> None:
    """Check that an exclusive task of another user is PID 1, and is killed although its agent has been stopped."""
    systemctl = "systemctl" if user == "root" else "systemctl --user"
    service = "image: swarmlet-demo:latest, pull_policy: never, user: nobody, command: [sleep, '600']"
    host.path("/only.yaml").write_text(f"services: {{one: {{{service}, x-swarmlet: {{exclusive: true, lease: 8s}}}}}}")
    eventually("it deploys", lambda: host.type("swarmlet deploy only -f /only.yaml 2>&1", user), 90, 0.5)
    assert host.type("swarmlet exec only.one cat /proc/1/cmdline", user).startswith("sleep")

    host.type(f"{systemctl} stop swarmlet; {systemctl} kill swarmlet || true", user)

    eventually("it is killed", lambda: "only.one" not in host.type("podman --remote ps", user), 60, 0.5)
    assert "Exited (137)" in host.type("podman --remote ps --all --filter name=only.one", user)


def deploy_from_git(host: SystemdHost, user: str) -> None:
    """Check that the volume helper can create the sandbox for git, and that a deploy works from inside it."""
    host.path("/forge.py").write_text(SERVE_REPOSITORY)
    serve = f"{sys.executable} -P /forge.py /{user}.url"
    host.type(f"systemd-run -p DefaultDependencies=no -E PYTHONPATH={ROOT}/tools {serve}")
    url = eventually("the repository is served", host.path(f"/{user}.url").read_text, 60)
    follow = f"echo {TOKEN} | swarmlet git connect blog {url} --token-stdin"
    eventually("it follows the repository", lambda: host.type(follow, user), 60, 0.5)
    eventually(
        "it is deployed",
        lambda: host.type("swarmlet git status blog | awk '1; /^blog: healthy/ {ok=1} END {exit !ok}'", user),
        90,
        1,
    )


@pytest.fixture(scope="module")
def used(host: SystemdHost) -> SystemdHost:
    deploy_and_restart(host, "root", 80)
    return host


@pytest.mark.cluster
def test_the_agent_works_in_its_sandbox_and_tasks_and_traffic_outlive_it(used: SystemdHost) -> None:
    inside = "podman --remote exec $(podman --remote ps -q)"

    assert used.type(f"{inside} wget -qO- http://web:8080/") == "hello world"
    assert "Name:" in used.type(f"{inside} busybox nslookup -type=a web. 127.0.0.11")
    assert not re.findall(r".*(?:not permitted|denied|Read-only|Traceback).*", used.type("cat /tmp/root-swarmlet.log"))


def test_t9_8_an_agent_that_crashes_dumps_no_core_even_where_its_limit_allows_one(used: SystemdHost) -> None:
    crash = """
        mkdir /cores; cd /cores; ulimit -c unlimited
        swarmlet agent --config /etc/swarmlet/node.toml >/dev/null 2>&1 &
        until swarmlet ps >/dev/null 2>&1; do sleep 0.2; done
        prlimit --core=unlimited --pid $!; kill -ABRT $!; wait $! 2>&1 || echo $?; ls
    """

    reported = used.type(crash)

    assert "134" in reported and "core" not in reported


@pytest.mark.cluster
def test_t9_9_sandbox_blocks_actions_that_root_can_otherwise_perform(host: SystemdHost) -> None:
    host.path("/intruder.py").write_text(INTRUDER)
    program = f"{sys.executable} /intruder.py"
    instead = f"[Service]\nType=oneshot\nRestart=no\nExecStart=\nExecStart={program}\n"
    host.path("/units/intruder.service").write_text((ROOT / "configs/swarmlet.service").read_text() + instead)
    host.type("mkdir -p /root/.ssh /run/systemd/system; touch /root/.ssh/planted; systemctl daemon-reload")

    refused = host.type("systemctl start intruder; cat /tmp/root-intruder.log")

    assert refused.splitlines() == list(ATTEMPTS)
    assert host.type(program) == ""


def test_t9_10_no_other_user_may_open_a_file_of_the_agent(used: SystemdHost) -> None:
    data = used.path("/var/lib/swarmlet")
    modes = {str(path.relative_to(data)): path.lstat().st_mode for path in (data, *data.rglob("*"))}

    open_to_others = [name for name, mode in modes.items() if mode & 0o077 and not stat.S_ISLNK(mode)]

    assert len(modes) > 5 and not open_to_others


def test_the_whole_agent_runs_without_root_beside_rootless_podman(host: SystemdHost) -> None:
    host.type("systemctl start user")
    engine = f"--set runtime.podman_socket=unix:///run/user/{USER_ID}/podman/podman.sock"

    deploy_and_restart(host, USER, 8080, f"{engine} --address {host.address}:9421 --set api.listen=127.0.0.1:9420")

    users = host.type("podman --remote exec $(podman --remote ps -q) cat /proc/self/uid_map", USER)
    assert users.split()[:2] == ["0", str(USER_ID)]

    service = "{image: swarmlet-demo:latest, pull_policy: never, command: [sleep, '600']}"
    host.path("/vault.yaml").write_text(f"services: {{db: {service}}}\nnetworks: {{default: {{internal: true}}}}")
    host.type("systemctl --user start swarmlet", USER)
    eventually("it deploys", lambda: host.type("swarmlet deploy vault -f /vault.yaml --detach 2>&1", USER), 60, 0.5)
    for reported, command in (("its networks are internal", "ps -o json"), ("isolate shop.web, vault.db", "status")):
        eventually(
            reported,
            lambda reply=reported, command=command: reply in host.type(f"swarmlet {command} || true", USER),
            60,
            0.5,
        )
    assert len(host.type("podman --remote ps -aq", USER).split()) == 1
    deploy_from_git(host, USER)
    outlive_lease(host, USER)


COPY_VOLUMES = """
import asyncio, sys
from pathlib import Path
from swarmlet.features.volumes.storage.store import VolumeStore
from tests.features.volumes.storage.support import *

async def main(step, directory, target_class):
    store = VolumeStore(Path(directory), pool_size_bytes=256 << 20, is_rootless_podman=not IS_ROOT)
    if step == "create":
        special = [member("device", tarfile.CHRTYPE, devmajor=8, devminor=1)] if IS_ROOT else []
        await store.begin_incoming(FIRST, LOCAL, "import")
        await store.import_tar(ID, "import", stream(make_archive(member("tool", mode=0o4700, uid=999), *special)))
        await store.activate(FIRST)
        await store.begin_incoming(SECOND, VolumeClass(target_class), "move")
        await store.copy_to_incoming(FIRST, "move")
        await store.activate(SECOND)
        if IS_ROOT:
            replica = SECOND.model_copy(update={"id": "v2"})
            for _ in range(2):
                name = await store.take_sync_snapshots({SECOND: ["self"]}, "self")
                send = lambda channel: store.send_replica(SECOND, channel, "self", name)
                await connect(send, lambda channel: store.receive_replica(replica, channel))
    else:
        await store.delete(ID)
        await store.delete("v2")
    await store.close()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("user", ["root", USER])
def test_volumes_are_copied_with_their_owners_and_modes_from_inside_the_sandbox(host: SystemdHost, user: str) -> None:
    is_root = user == "root"
    directory = "/var/lib/swarmlet-volumes" if is_root else f"/home/{USER}/volumes"
    systemctl, inside = ("systemctl", "") if is_root else ("systemctl --user", "podman unshare")
    units, template = ("/units", "swarmlet.service") if is_root else ("/user-units", "swarmlet-user.service")
    host.path("/copy_volumes.py").write_text(COPY_VOLUMES)
    sandbox = (ROOT / "swarmlet/node/config/systemd" / template).read_text()
    program = f"{sys.executable} -P /copy_volumes.py %i {directory} {'btrfs' if is_root else 'local'}"
    instead = f"[Service]\nType=oneshot\nRestart=no\nEnvironment=PYTHONPATH={ROOT}\nExecStart=\nExecStart={program}\n"
    host.path(f"{units}/copy@.service").write_text(sandbox + instead)
    install = f"service.install_volume_helper(Path('{directory}'), Path('/etc/systemd/system'))"
    imports = "from pathlib import Path; from swarmlet.features.machines.install import service"
    host.type(f'{sys.executable} -c "{imports}; {install}"' if is_root else "systemctl start user")
    host.type(f"{systemctl} daemon-reload; {inside} true", user)

    host.type(f"{systemctl} start copy@create", user)

    assert host.type(f"{inside} stat -c '%u %a' {directory}/v1/data/tool", user) == "999 4700"
    if is_root:
        assert host.type(f"stat -c %t:%T {directory}/v1/data/device; stat -fc %T {directory}/v1/data/") == "8:1\nbtrfs"
    host.type(f"{systemctl} start copy@delete; test ! -e {directory}/v1", user)


def test_a_commit_is_deployed_from_the_sandbox_of_the_volume_helper(used: SystemdHost) -> None:
    used.type("systemctl start swarmlet")
    deploy_from_git(used, "root")


def test_a_lease_is_enforced_from_the_sandbox_after_the_agent_has_stopped(used: SystemdHost) -> None:
    used.type("systemctl start swarmlet")
    outlive_lease(used, "root")
