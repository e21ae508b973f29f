"""Tests for container options, observed from inside real containers. Each container checks many options."""

import asyncio
import base64
import json
import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lab.ports import a_free_port
from swarmlet.model.service.container import (
    ContainerOptions,
    Device,
    Logging,
    Namespace,
    NetworkMode,
    PullPolicy,
    SecurityOptions,
    Ulimit,
)
from swarmlet.model.signals import signal_number
from swarmlet.model.spec import Mount, MountKind
from swarmlet.node.runtime.interface import ContainerFailed, ContainerId, ContainerState, ImageUnavailable
from swarmlet.node.runtime.podman import substitutes
from tests.node.runtime.no_images import NO_IMAGES
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.runtime_builders import (
    RuntimeHarness,
    WithFiles,
    a_file,
    a_spec,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    shell,
    texts,
)

# Root without CAP_SYS_RESOURCE cannot raise limits, so both are set to keep the engine from raising either.
LIMITS = (Ulimit(name="nofile", soft=100, hard=200), Ulimit(name="nproc", soft=300, hard=400))


HAS_INIT = any(Path(at, "catatonit").exists() for at in ("/usr/libexec/podman", "/usr/lib/podman", "/usr/bin"))


async def ran_to_end(world: RuntimeHarness, script: str, **template: Any) -> list[str]:
    container_id = await create_and_start(world, a_spec(world, script, **template))
    await ended(world, container_id)
    return texts(await all_lines(world.runtime, container_id))


async def ended(world: RuntimeHarness, container_id: ContainerId) -> None:
    async def is_so() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    await eventually(is_so)


def inspected(engine: PodmanService, container_id: ContainerId) -> dict[str, Any]:
    with engine.client() as client:
        found: dict[str, Any] = client.api.get(f"/containers/{container_id}/json").json()
        return found


SCRIPT = """\
hostname
cat /proc/sys/kernel/domainname
grep -c '^10.0.0.9.*db.example' /etc/hosts
grep -v '^#' /etc/resolv.conf | sort | tr '\\n' ';'; echo
ulimit -Sn; ulimit -Hn
cat /proc/sys/net/core/somaxconn
df -k /dev/shm | tail -1 | awk '{print $2}'
id -G | tr ' ' '\\n' | grep -c 2345
cat /proc/self/oom_score_adj
test -c /dev/nothing && echo device
grep -c 'NoNewPrivs:.*1' /proc/self/status
grep -c 'Seccomp:.*0' /proc/self/status
test -t 1 && echo terminal
"""


async def test_options_reach_the_container(podman: RuntimeHarness, podman_engine: PodmanService) -> None:
    options = ContainerOptions(
        hostname="box",
        domainname="example.org",
        extra_hosts=("db.example:10.0.0.9",),
        dns=("192.0.2.53",),
        dns_search=("corp.example",),
        dns_options=("ndots:3",),
        ulimits=LIMITS,
        sysctls={"net.core.somaxconn": "333"},
        devices=(Device(source="/dev/null", target="/dev/nothing", permissions="rw"),),
        group_add=("2345",),
        security=SecurityOptions(no_new_privileges=True, seccomp="unconfined"),
        shm_size_bytes=1 << 20,
        cpu_shares=512,
        cpuset="0",
        oom_score_adj=500,
        stop_signal=2,
        tty=True,
        stdin_open=True,
        annotations={"org.example.owner": "team-a"},
        logging=Logging(size_bytes_max=1 << 20),
    )

    container_id = await create_and_start(podman, a_spec(podman, SCRIPT, options=options))
    await ended(podman, container_id)

    printed = [line.strip("\r") for line in texts(await all_lines(podman.runtime, container_id))]
    assert printed == [
        *("box", "example.org", "1", "nameserver 192.0.2.53;options ndots:3;search corp.example;", "100", "200", "333"),
        *("1024", "1", "500", "device", "1", "1", "terminal"),
    ]
    found = inspected(podman_engine, container_id)
    host, config = found["HostConfig"], found["Config"]
    assert (host["CpuShares"], host["CpusetCpus"]) == (512, "0")
    assert (signal_number(str(config["StopSignal"])), config["OpenStdin"]) == (2, True)
    assert config["Annotations"]["org.example.owner"] == "team-a"
    assert host["LogConfig"]["Size"] == "1.049MB"


async def test_privileged_container_can_share_the_host_namespaces(podman: RuntimeHarness) -> None:
    port = a_free_port()
    spec = a_spec(
        podman,
        f"echo $$; hostname; ls /dev | wc -l; grep CapEff /proc/self/status; exec httpd -f -p 127.0.0.1:{port} -h /www",
        ports=(port,),
        options=ContainerOptions(
            privileged=True, network=NetworkMode.HOST, host_namespaces=(Namespace.PID, Namespace.IPC, Namespace.UTS)
        ),
    )

    container_id = await create_and_start(podman, spec)

    async def has_printed() -> bool:
        return len(await all_lines(podman.runtime, container_id)) == 4

    await eventually(has_printed)
    with socket.create_server(("127.0.0.1", 0)) as foreign:
        await eventually(lambda: podman.runtime.is_listening_on_port(container_id, port))
        assert not await podman.runtime.is_listening_on_port(container_id, foreign.getsockname()[1])
    pid, name, devices, capabilities = texts(await all_lines(podman.runtime, container_id))
    assert int(pid) > 1
    assert name == os.uname().nodename
    assert int(devices) > 20
    # All capabilities of this machine's root, which is more than a container's default set.
    assert int(capabilities.split()[1], 16).bit_count() > 20
    (endpoint,) = (await inspect_container(podman.runtime, container_id)).endpoints
    assert (endpoint.host, endpoint.port) == ("127.0.0.1", port)


async def test_a_container_without_network_has_only_its_own_loopback(podman: RuntimeHarness) -> None:
    printed = await ran_to_end(podman, "ls /sys/class/net", options=ContainerOptions(network=NetworkMode.NONE))

    assert printed == ["lo"]


async def test_an_init_process_reaps_and_passes_the_stop_signal_on(
    podman: RuntimeHarness, podman_engine: PodmanService
) -> None:
    if not HAS_INIT:
        pytest.skip("needs catatonit, the engine's init: apt-get install catatonit")
    # The script prints a line on SIGUSR1. SIGTERM would kill it silently.
    script = "trap 'echo asked; exit 7' USR1; echo $$; while :; do sleep 0.05; done"
    options = ContainerOptions(init=True, stop_signal=10)
    container_id = await create_and_start(podman, a_spec(podman, script, options=options))

    async def is_up() -> bool:
        return bool(await all_lines(podman.runtime, container_id))

    await eventually(is_up)
    await podman.runtime.stop(container_id, grace_s=10)

    assert (await inspect_container(podman.runtime, container_id)).exit_code == 7
    first, *rest = texts(await all_lines(podman.runtime, container_id))
    assert int(first) > 1, "something else is process 1"
    assert rest == ["asked"]


async def test_files_are_mounted_read_only_with_their_owner_and_mode(
    podman: RuntimeHarness, podman_engine: PodmanService, with_files: WithFiles
) -> None:
    spec = with_files(
        a_spec(
            podman,
            "stat -c '%a %u:%g' /etc/app/conf.d/app.conf /run/secrets/key; cat /etc/app/conf.d/app.conf; "
            "od -An -tx1 /run/secrets/key; for at in /etc/app/conf.d/app.conf /run/secrets/key; do "
            "(echo x >> $at) 2>/dev/null || echo no; done",
        ),
        {
            a_file("/etc/app/conf.d/app.conf"): b"a: 1\n",
            a_file("/run/secrets/key", uid=1000, gid=1001, mode=0o440, secret=True): b"top\0\xffsecret",
        },
    )
    container_id = await create_and_start(podman, spec)
    await ended(podman, container_id)

    printed = texts(await all_lines(podman.runtime, container_id))
    assert printed == ["444 0:0", "440 1000:1001", "a: 1", " 74 6f 70 00 ff 73 65 63 72 65 74", "no", "no"]
    assert base64.b64encode(b"top\0\xffsecret").decode() not in json.dumps(inspected(podman_engine, container_id))


async def test_missing_bind_source_is_created(podman: RuntimeHarness, tmp_path: Path) -> None:
    one, two = tmp_path / "data/one", tmp_path / "two"
    mounts = tuple(
        Mount(kind=MountKind.BIND, source=str(container), target=f"/{container.name}") for container in (one, two)
    )

    container_id = await create_and_start(
        podman, a_spec(podman, "echo kept > /one/note; echo kept > /two/note", mounts=mounts)
    )
    await ended(podman, container_id)

    assert [(container / "note").read_text() for container in (one, two)] == ["kept\n", "kept\n"]
    assert one.stat().st_mode & 0o777 == 0o755


async def test_missing_bind_source_file_is_not_created_as_a_directory(podman: RuntimeHarness, tmp_path: Path) -> None:
    file = tmp_path / "nginx.conf"
    mounts = (Mount(kind=MountKind.BIND, source=str(file), target="/etc/nginx/nginx.conf"),)

    with pytest.raises(ContainerFailed, match=f"{file} .* does not exist on this node: create it"):
        await podman.runtime.create(a_spec(podman, mounts=mounts))

    assert not file.exists()


async def test_duplicate_create_does_not_remove_the_files_of_the_original(
    podman: RuntimeHarness, with_files: WithFiles
) -> None:
    spec = with_files(a_spec(podman, "cat /a"), {a_file("/a"): b"still here"})
    container_id = await podman.runtime.create(spec)

    with pytest.raises(ContainerFailed, match="already in use"):
        await podman.runtime.create(spec)
    await podman.runtime.start(container_id)
    await ended(podman, container_id)

    assert texts(await all_lines(podman.runtime, container_id)) == ["still here"]


async def test_without_logging_there_is_no_output_to_read(podman: RuntimeHarness) -> None:
    options = ContainerOptions(logging=Logging(driver="none"))
    container_id = await create_and_start(podman, a_spec(podman, "echo lost", options=options))
    await ended(podman, container_id)

    with pytest.raises(ContainerFailed, match="none"):
        await all_lines(podman.runtime, container_id)


async def test_a_tmpfs_has_the_permissions_asked_for_and_a_bind_mount_its_propagation(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path
) -> None:
    mounts = (
        Mount(kind=MountKind.TMPFS, target="/memory", mode=0o1750),
        Mount(kind=MountKind.TMPFS, target="/owned", mode=0o750, options=("uid=7", "gid=7", "noexec")),
        Mount(kind=MountKind.BIND, source=str(tmp_path), target="/bound", propagation="rslave"),
    )

    script = "stat -c %a /memory /owned; grep -c ' /owned .*noexec' /proc/mounts"
    container_id = await create_and_start(podman, a_spec(podman, script, mounts=mounts))
    await ended(podman, container_id)

    assert texts(await all_lines(podman.runtime, container_id)) == ["1750", "757", "1"]
    (bound,) = (mount for mount in inspected(podman_engine, container_id)["Mounts"] if mount["Destination"] == "/bound")
    assert bound["Propagation"] == "rslave"


async def test_a_pull_policy_decides_whether_the_registry_is_asked(podman: RuntimeHarness) -> None:
    await podman.runtime.ensure_image(NO_IMAGES, podman.image, PullPolicy.NEVER)

    with pytest.raises(ImageUnavailable, match="its pull policy is never"):
        await podman.runtime.ensure_image(NO_IMAGES, "localhost:1/nobody/has:never", PullPolicy.NEVER)
    # The image is present and cached, but its unreachable registry is still queried.
    with pytest.raises(ImageUnavailable):
        await podman.runtime.ensure_image(NO_IMAGES, podman.image, PullPolicy.ALWAYS)


async def test_exec_output_is_unaffected_by_a_tty(podman: RuntimeHarness) -> None:
    container_id = await create_and_start(podman, a_spec(podman, options=ContainerOptions(tty=True, stdin_open=True)))

    result = await podman.runtime.execute(container_id, shell("echo out; exit 4"), 20)

    assert (result.exit_code, result.output) == (4, "out\n")


@pytest.fixture
def cdi_file() -> Iterator[Path]:
    """A CDI specification in the directory that the engine searches."""
    if os.geteuid() != 0:
        pytest.skip("needs root to write a CDI specification")
    folder = Path("/run/cdi")
    created = not folder.exists()
    folder.mkdir(exist_ok=True)
    file = folder / f"swarmlet-test-{os.getpid()}.json"
    node = {"path": "/dev/given", "hostPath": "/dev/zero"}
    file.write_text(
        json.dumps(
            {
                "cdiVersion": "0.5.0",
                "kind": "swarmlet.test/thing",
                "devices": [{"name": "one", "containerEdits": {"deviceNodes": [node], "env": ["THING=one"]}}],
            }
        )
    )
    yield file
    file.unlink()
    if created:
        folder.rmdir()


async def test_a_device_is_given_by_its_path_or_by_its_cdi_name(
    podman: RuntimeHarness, tmp_path: Path, cdi_file: Path
) -> None:
    stick = tmp_path / "stick"
    os.mknod(stick, 0o666 | stat.S_IFCHR, os.makedev(1, 5))
    script = f"ls -l {stick} /dev/given; head -c 3 {stick} | wc -c; echo $THING"
    specs = [
        replace(a_spec(podman, script), devices=(str(stick), "swarmlet.test/thing=one")),
        a_spec(
            podman,
            script,
            options=ContainerOptions(
                devices=(
                    Device(source=str(stick), target=str(stick)),
                    Device(source="swarmlet.test/thing=one", target="swarmlet.test/thing=one"),
                )
            ),
        ),
    ]

    for spec in specs:
        container_id = await create_and_start(podman, spec)
        await ended(podman, container_id)
        reported = texts(await all_lines(podman.runtime, container_id))
        assert [line[0] for line in reported[:2]] == ["c", "c"], reported
        assert reported[2:] == ["3", "one"], reported


async def test_volume_driver_options_are_applied(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path
) -> None:
    (tmp_path / "given").write_text("from elsewhere")
    options = {"type": "none", "o": "bind", "device": str(tmp_path)}
    share = Mount(kind=MountKind.VOLUME, source="shop_share", target="/data", driver_options=options)

    printed = [await ran_to_end(podman, "cat /data/given", mounts=(share,)) for _ in range(2)]

    assert printed == [["from elsewhere"]] * 2
    with podman_engine.client() as client:
        assert client.volumes.get("shop_share").attrs["Options"] == options


async def test_paths_that_docker_hosts_have_are_provided_where_they_are_missing(
    podman: RuntimeHarness, podman_engine: PodmanService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This machine may have the real ones.
    zone_file, modules, link = (tmp_path / name for name in ("timezone", "modules", "localtime"))
    link.symlink_to("../usr/share/zoneinfo/America/Argentina/Salta")
    monkeypatch.setattr(substitutes, "TIME_ZONE_NAME", str(zone_file))
    monkeypatch.setattr(substitutes, "LOCAL_TIME", link)
    monkeypatch.setattr("swarmlet.model.spec.TIME_ZONE_NAME", str(zone_file))
    monkeypatch.setattr("swarmlet.model.spec.OPTIONAL_DIRECTORIES", {str(modules)})
    sources = {
        "/etc/timezone": f"{zone_file}",
        "/lib/modules": f"{modules}/",
        "/run/docker.sock": f"{tmp_path}/docker.sock",
    }
    mounts = tuple(Mount(kind=MountKind.BIND, source=path, target=at, read_only=True) for at, path in sources.items())
    script = "cat /etc/timezone; ls -A /lib/modules; busybox stat -c %i /run/docker.sock"

    container_id = await create_and_start(podman, a_spec(podman, script, mounts=mounts, user="1000"))
    await ended(podman, container_id)

    socket_inode = podman_engine.socket_path.stat().st_ino
    assert texts(await all_lines(podman.runtime, container_id)) == ["America/Argentina/Salta", str(socket_inode)]
    assert not zone_file.exists() and not modules.exists()


async def test_a_directory_in_run_is_created_again_after_a_reboot(podman: RuntimeHarness, tmp_path: Path) -> None:
    directory = Path("/run", f"swarmlet-test-{os.getpid()}")
    mount = Mount(kind=MountKind.BIND, source=str(directory), target="/run/own")
    container_id = await create_and_start(podman, a_spec(podman, "echo ran", mounts=(mount,)))
    await ended(podman, container_id)
    await asyncio.to_thread(directory.rmdir)

    await podman.runtime.start(container_id)
    await ended(podman, container_id)
    await asyncio.to_thread(directory.rmdir)

    assert texts(await all_lines(podman.runtime, container_id)) == ["ran", "ran"]
