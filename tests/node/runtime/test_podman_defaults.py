"""Tests from inside a container for the security defaults in docs/guides/hardening.md."""

import os
import re
import resource
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmlet.model.service.container import ContainerOptions, SecurityOptions, Ulimit
from swarmlet.model.spec import Mount, MountKind, Resources, TaskTemplate
from swarmlet.node.runtime.interface import Confinement, ContainerSpec, ContainerState
from swarmlet.node.runtime.podman import defaults
from swarmlet.node.runtime.podman.defaults import DefaultLimits, apply_container_defaults
from tests.node.runtime.runtime_builders import (
    RuntimeHarness,
    WithFiles,
    a_file,
    a_spec,
    all_lines,
    create_and_start,
    eventually,
    inspect_container,
    texts,
)

MIB, GIB = 1 << 20, 1 << 30
LIMITS = (
    "cd /sys/fs/cgroup; cat pids.max pids/pids.max memory.max memory/memory.limit_in_bytes 2>/dev/null; "
    "ulimit -Sn; ulimit -Hn"
)
OWN_USERS = ContainerOptions(security=SecurityOptions(private_userns=True))


async def output_of(world: RuntimeHarness, spec: ContainerSpec) -> str:
    container_id = await create_and_start(world, spec)

    async def has_ended() -> bool:
        return (await inspect_container(world.runtime, container_id)).state is ContainerState.EXITED

    await eventually(has_ended)
    return "\n".join(texts(await all_lines(world.runtime, container_id)))


async def script_output(world: RuntimeHarness, script: str, **template: Any) -> str:
    return await output_of(world, a_spec(world, script, **template))


async def test_t9_1_a_set_user_id_program_gains_nothing_on_request(podman: RuntimeHarness) -> None:
    # Busybox keeps root only for `su`, and reports an error if it has no root privileges.
    script = "cp /bin/busybox /su; chmod 4755 /su; su nobody -c '/su root -c true' 2>&1; grep NoNew /proc/1/status"
    forbidden = ContainerOptions(security=SecurityOptions(no_new_privileges=True))

    by_default, by_choice = await script_output(podman, script), await script_output(podman, script, options=forbidden)

    assert "must be suid" not in by_default and by_default.endswith("0")
    assert "must be suid" in by_choice and by_choice.endswith("1")


@pytest.mark.parametrize("is_allowed", [False, True])
def test_t9_1_dropping_all_capabilities_forbids_new_privileges_unless_they_are_allowed(is_allowed: bool) -> None:
    options = ContainerOptions(security=SecurityOptions(allow_privilege_escalation=is_allowed))
    template = TaskTemplate(image="web", user="0", cap_drop=("ALL",), options=options)

    applied = apply_container_defaults(template, DefaultLimits(0, 0, ()))

    assert applied.options.security.no_new_privileges != is_allowed
    assert applied.cap_add == ()


@pytest.mark.parametrize(("user", "is_added"), [("0", True), ("root:app", True), ("app", False), ("7:0", False)])
def test_only_root_gets_the_capabilities_that_podman_omits(user: str, is_added: bool) -> None:
    applied = apply_container_defaults(TaskTemplate(image="web", user=user), DefaultLimits(0, 0, ()))

    assert ("MKNOD" in applied.cap_add) == is_added
    assert applied.cap_drop == ("NET_RAW",)


async def test_t9_2_a_task_forges_no_packet(podman: RuntimeHarness) -> None:
    attempt = "arping -U -c 1 -w 1 -s 127.0.0.1 127.0.0.1"

    assert "not permitted" in await script_output(podman, attempt)
    assert "not permitted" not in await script_output(podman, attempt, cap_add=("NET_RAW",))


async def test_t9_2_a_task_that_may_make_devices_cannot_open_them(podman: RuntimeHarness) -> None:
    script = "for at in /loops /dev/loops; do mknod $at c 10 237 && echo made && true <$at && echo opened; done 2>&1"

    reported = await script_output(podman, script)

    assert "made" in reported and "opened" not in reported


async def test_a_label_does_not_reserve_the_nodes_devices(podman: RuntimeHarness) -> None:
    created = await podman.runtime.create(a_spec(podman, labels={"io.swarmlet.devices": "/dev/gpu0"}))

    assert (await inspect_container(podman.runtime, created)).devices == ()


async def test_t9_3_seccomp_refuses_rare_system_calls(podman: RuntimeHarness) -> None:
    attempt, unconfined = (
        "linux64 -R echo without ASLR",
        ContainerOptions(security=SecurityOptions(seccomp="unconfined")),
    )

    assert "personality" in await script_output(podman, attempt)
    assert await script_output(podman, attempt, options=unconfined) == "without ASLR"


async def test_t9_4_fork_bomb_is_stopped(podman: RuntimeHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(defaults, "DEFAULT_PIDS_LIMIT", 40)

    assert "can't fork" in await script_output(podman, "for each in $(seq 100); do sleep 60 & done")


async def test_t9_4_task_has_limits_and_dockers_capabilities_except_net_raw_by_default(podman: RuntimeHarness) -> None:
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[1]

    *limits, _, capabilities = (await script_output(podman, f"{LIMITS}; grep CapBnd /proc/self/status")).split()

    pids, memory, soft, hard = map(int, limits)
    assert (pids, soft, hard) == (8_192, min(65_536, allowed), min(524_288, allowed))
    assert host_bytes / 2 < memory <= host_bytes - 256 * MIB
    assert int(capabilities, 16) == 0xA80405FB


async def test_the_limits_of_a_service_win(podman: RuntimeHarness) -> None:
    options = ContainerOptions(ulimits=(Ulimit(name="nofile", soft=100, hard=200),))

    found = await script_output(
        podman, LIMITS, limits=Resources(pids=4_194_304, memory_bytes=4096 * GIB), options=options
    )

    assert list(map(int, found.split())) == [4_194_304, 4096 * GIB, 100, 200]


@pytest.mark.parametrize("options", [ContainerOptions(), OWN_USERS])
async def test_confined_container_writes_its_layer_to_the_given_directory(
    podman: RuntimeHarness, tmp_path: Path, options: ContainerOptions
) -> None:
    spec = a_spec(podman, f"echo written >/note; {LIMITS}", options=options)

    limits = await output_of(podman, replace(spec, confinement=Confinement(64 * MIB, "", str(tmp_path / "layer"))))

    assert str(64 * MIB) in limits.split()
    assert [note.read_text() for note in (tmp_path / "layer").glob("*/diff/note")] == ["written\n"]


async def test_t9_5_root_in_a_user_namespace_is_unprivileged_on_the_node(
    podman: RuntimeHarness, with_files: WithFiles
) -> None:
    script = "cat /proc/self/uid_map /config; head -c 0 /shadow 2>&1"
    shadow = Mount(kind=MountKind.BIND, source="/etc/shadow", target="/shadow", read_only=True)
    specs = [a_spec(podman, script, options=OWN_USERS, mounts=(shadow,)) for _ in range(2)]

    one, other = [await output_of(podman, with_files(spec, {a_file("/config"): b"readable\n"})) for spec in specs]

    assert len({"0", one.split()[1], other.split()[1]}) == 3
    assert one.split()[2:4] == ["65536", "readable"] and one.endswith("Permission denied")


@pytest.mark.parametrize(
    ("host", "limit"), [(256 * MIB, 128 * MIB), (GIB, 768 * MIB), (10 * GIB, 9 * GIB), (256 * GIB, 254 * GIB)]
)
def test_default_memory_limit_is_nearly_all_host_memory(host: int, limit: int) -> None:
    assert DefaultLimits.for_host(host, ["memory"], 1024, 1024).memory_bytes == limit


def test_default_limit_covers_the_reservation_and_needs_host_support() -> None:
    template = TaskTemplate(image="db", reservations=Resources(memory_bytes=GIB))

    assert apply_container_defaults(template, DefaultLimits.for_host(GIB, ["memory"], 1024, 1024)).limits == Resources(
        memory_bytes=GIB
    )
    assert apply_container_defaults(template, DefaultLimits.for_host(GIB, [], 1024, 1024)).limits == Resources()


async def test_t9_14_a_task_creates_no_user_namespace(podman: RuntimeHarness) -> None:
    attempt = "busybox unshare -Urn echo created 2>&1"

    assert "not permitted" in await script_output(podman, attempt)
    assert await script_output(podman, attempt, cap_add=("SYS_ADMIN", "SETFCAP")) == "created"


async def test_t9_15_a_command_named_systemd_gets_no_writable_cgroups(
    podman: RuntimeHarness, with_files: WithFiles
) -> None:
    program = {a_file("/opt/systemd", mode=0o755): b"#!/bin/sh\nbusybox grep ' /sys/fs/cgroup' /proc/mounts\n"}

    mounts = await output_of(podman, with_files(a_spec(podman, command=("/opt/systemd",)), program))

    assert " cgroup" in mounts and not re.search(r" cgroup2? rw", mounts)
