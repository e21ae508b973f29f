"""One host's life on a real kernel with systemd, cgroup v2 and AppArmor: Debian 13 with crun, and Debian 12 with runc.

A boot takes minutes, so each release has one guest, which boots four times. The tests run in order, and each leaves
the guest as the next expects it.
"""

import json
import re
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from lab import image
from lab.cluster import ROOT
from lab.vm import OUTSIDE_URL, VirtualMachine, virtual_machine
from lab.vm_disk import ADDRESS
from tests.system.fresh_hosts import PUBLIC_IMAGE, blocks

pytestmark = pytest.mark.vm

FIREWALL_RULES = dict(blocks(ROOT / "docs/guides/host-firewalls.md"))
STACK = f"""
x-task: &task
  image: localhost/{image.NAME}
  pull_policy: never
  entrypoint: [sh, -c]
  deploy: {{placement: &here {{constraints: [node.hostname==node1]}}}}
services:
  web:  # needs the network after its stop signal, and then outstays its grace period
    <<: *task
    stop_signal: SIGUSR1
    stop_grace_period: 8s
    command:
      - |
        httpd -p 8080 -h /etc
        (trap 'echo its child was signalled' TERM USR1; sleep 9999 & wait) &
        trap 'echo got SIGTERM' TERM
        trap 'sleep 3; echo reached $$(wget -qO- {OUTSIDE_URL})' USR1
        while :; do sleep 9999 & wait $$!; done
  signals:
    <<: *task
    security_opt: [no-new-privileges]
    restart: "no"
    command: ["cat /proc/self/attr/current; sleep 99 & kill $$! && echo signalled"]
  hungry:
    <<: *task
    restart: "no"
    mem_limit: 16m
    command: ["sleep 3; exec busybox dd if=/dev/zero of=/dev/null bs=64M count=1"]
  job:
    <<: *task
    deploy: {{mode: replicated-job, placement: *here}}
    command: ["trap 'echo interrupted; exit 0' TERM; sleep 9999 & wait"]
"""
# Further voters on the same host, so that one power cut hits all nodes at the same instant.
VOTER = """
mkdir -p /srv/voters; umask 077
cat >/srv/voters/{name}.toml <<END
name = "{name}"
address = "{address}:{port}"
data_dir = "/srv/voters/{name}"
join = ["{address}:8421"]
join_token = "{token}"
api.listen = "127.0.0.1:{api_port}"
runtime.kind = "process"
{timing}
END
cat >/etc/systemd/system/{name}.service <<END
[Unit]
After=network-online.target
[Service]
ExecStart=/usr/local/bin/swarmlet agent --config /srv/voters/{name}.toml
Restart=always
[Install]
WantedBy=multi-user.target
END
"""
TIMING = ("timeouts.election_scale=10",)
"""Three agents share one slow CPU."""
INIT = ("machine", "init", f"root@{ADDRESS}", *(f"--set={setting}" for setting in TIMING))
PROFILES = {
    "trixie": r"crun//&swarmlet-task .*",
    "bookworm": r"containers-default.* \(enforce\)",
}
LATE_STACK = "services: {idle: {image: idle, deploy: {replicas: 0}}}"


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def guest(release: str) -> Iterator[VirtualMachine]:
    with virtual_machine(release) as machine:
        assert machine.run("find /usr/bin /usr/local/bin /opt -name podman -o -name swarmlet") == ""
        yield machine


@pytest.fixture(scope="module")
def node(guest: VirtualMachine, tmp_path_factory: pytest.TempPathFactory) -> VirtualMachine:
    """A single-node cluster that was set up over SSH."""
    guest.cli(*INIT)
    archive = tmp_path_factory.mktemp("image") / "image.tar"
    image.build_archive(archive)
    guest.run(f"podman import - {image.NAME}; podman tag {image.NAME} {PUBLIC_IMAGE}", archive.read_bytes())
    return guest


@pytest.fixture(scope="module")
def host(node: VirtualMachine, tmp_path_factory: pytest.TempPathFactory) -> VirtualMachine:
    """The node, running `STACK`."""
    file = tmp_path_factory.mktemp("shop") / "compose.yaml"
    file.write_text(STACK)
    node.cli("deploy", "shop", "-f", str(file), "--detach")
    node.wait_until("web and the job run", lambda: running(node) >= {"shop.web", "shop.job"})
    return node


@pytest.fixture(autouse=True)
def show_logs_on_failure(guest: VirtualMachine, request: pytest.FixtureRequest) -> Iterator[None]:
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        sys.stdout.write(guest.run("journalctl --lines=80 --unit=swarmlet --output=cat", check=False))


def running(host: VirtualMachine) -> set[str]:
    return {task["service"] for task in host.get("/v1/tasks")["items"] if task["phase"] == "running"}


def first_exit(host: VirtualMachine, service: str) -> tuple[dict[str, Any], list[str]]:
    """Return the record of a service's first exit, and its log lines."""
    reports = host.wait_until(
        f"{service} exits", lambda: host.get(f"/v1/crashes?all=1&service=shop.{service}")["items"]
    )
    record = reports[-1]["record"]
    return record, [line["text"] for line in record["lines"]]


def can_fetch(host: VirtualMachine, url: str) -> bool:
    """Return whether the task `web` gets a response. Entering its namespaces is far cheaper than `exec`."""
    fetch = f"nsenter --target $(pgrep --oldest -f '^httpd -p') --net --mount /bin/wget -qO- {url}"
    return host.run(f"timeout 5 {fetch} >/dev/null 2>&1 && echo fetched", check=False) == "fetched"


def is_connected(host: VirtualMachine) -> bool:
    return can_fetch(host, OUTSIDE_URL) and can_fetch(host, "http://web:8080/passwd")


def test_second_machine_init_changes_nothing(node: VirtualMachine) -> None:
    agent = node.run("touch /run/before; systemctl show --property=MainPID swarmlet")

    assert "nothing was changed" in node.cli(*INIT)

    assert node.run("find /etc /opt /usr/local /var/lib/dpkg -cnewer /run/before ! -path '/etc/containers*'") == ""
    assert node.run("systemctl show --property=MainPID swarmlet") == agent


def test_example_is_deployed_through_the_ssh_context(node: VirtualMachine) -> None:
    (context,) = json.loads(node.cli("context", "ls", "--filter", "name=default", "-o", "json"))
    assert context["addresses"] == [f"ssh://root@{ADDRESS}"]

    node.cli("deploy", "hello", "-f", str(ROOT / "docs/examples/hello/compose.yaml"), "--detach")

    node.wait_until("all tasks are ready", lambda: node.get("/v1/status")["tasks_ready"] == 7)
    node.wait_until("it is served", lambda: "hello from node1" in node.fetch(8080))
    node.cli("rm", "hello", "--yes")


def test_processes_of_a_task_signal_each_other_under_apparmor(host: VirtualMachine, release: str) -> None:
    record, (profile, *rest) = first_exit(host, "signals")

    assert re.fullmatch(PROFILES[release], profile)
    assert rest == ["signalled"]
    assert (record["end"]["by"], record["end"]["exit_code"]) == ("exit", 0)


def test_oom_kill_is_recognised_with_cgroup_v2(host: VirtualMachine) -> None:
    record, _ = first_exit(host, "hungry")

    assert host.run("stat -fc %T /sys/fs/cgroup") == "cgroup2fs"
    assert record["end"]["by"] == "out_of_memory"
    assert record["gauges"]["memory_peak_bytes"] is None or record["gauges"]["memory_peak_bytes"] > 15 << 20


def test_documented_rules_let_tasks_through_ufw(host: VirtualMachine, release: str) -> None:
    host.run("ufw allow 22/tcp; ufw --force enable")
    try:
        if release == "trixie":  # Podman 4 writes its own exceptions into ufw's table
            assert not can_fetch(host, OUTSIDE_URL)
            assert "ufw route allow from 10.210.0.0/16" in host.run("! swarmlet doctor host")

        host.run(FIREWALL_RULES["ufw"])

        host.wait_until("the task is connected", lambda: is_connected(host))
    finally:
        host.run("ufw disable")


def test_documented_rules_let_tasks_through_firewalld(host: VirtualMachine, release: str) -> None:
    if release != "trixie":
        pytest.skip("only the Debian 13 guest has firewalld and Docker")
    host.run("systemctl start firewalld")
    try:
        host.run(FIREWALL_RULES["firewalld"])

        host.wait_until("the task is connected", lambda: is_connected(host))
    finally:
        host.run("systemctl stop firewalld")


def test_documented_rules_let_tasks_past_docker(host: VirtualMachine, release: str) -> None:
    if release != "trixie":
        pytest.skip("only the Debian 13 guest has firewalld and Docker")
    host.run("echo 0 >/proc/sys/net/ipv4/ip_forward; systemctl start docker")  # as Docker finds it at boot
    assert not can_fetch(host, OUTSIDE_URL)
    assert "DOCKER-USER" in host.run("! swarmlet doctor host")

    host.run(FIREWALL_RULES["docker"])

    host.wait_until("the task is connected", lambda: is_connected(host))


@pytest.fixture(scope="module")
def rebooted(host: VirtualMachine) -> VirtualMachine:
    host.shut_down()
    host.boot()
    host.wait_until("web runs again", lambda: "shop.web" in running(host))
    return host


def test_shutdown_stops_a_task_by_its_own_rules_while_the_network_is_up(rebooted: VirtualMachine) -> None:
    record, lines = first_exit(rebooted, "web")

    assert lines == ["reached outside"]
    assert (record["end"]["by"], record["end"]["ignored_stop_signal"]) == ("stop", True)
    assert {report["service"] for report in rebooted.get("/v1/crashes")["items"]} == {"shop.hungry"}


def test_job_that_a_shutdown_interrupts_runs_again_although_it_exits_with_0(rebooted: VirtualMachine) -> None:
    record, lines = first_exit(rebooted, "job")
    assert (lines, record["end"]["exit_code"]) == (["interrupted"], 0)

    rebooted.wait_until("the job runs again", lambda: "shop.job" in running(rebooted))

    (run,) = rebooted.get("/v1/jobs/shop.job")["runs"]
    assert (run["succeeded"], run["failed"]) == (0, 0)
    (finished,) = (task for task in rebooted.get("/v1/tasks")["items"] if task["service"] == "shop.signals")
    assert finished["exit_code"] == 0, "a task that had finished by itself keeps its result"


def test_machine_reboot_gives_a_single_server_a_new_kernel_boot(host: VirtualMachine) -> None:
    read_boot_id = "cat /proc/sys/kernel/random/boot_id"
    boot_id = host.run(read_boot_id)
    host.run("touch /boot/vmlinuz-updated")

    plan = host.run("swarmlet machine reboot --detach --health-timeout 1h")
    # It names the run, or the deployment if that still waits for the run.
    host.wait_until("it waits for the job", lambda: "is in progress" in host.get("/v1/reboot")["activity"])
    host.run("swarmlet job cancel shop.job --yes", check=False)  # the shutdown may end the connection
    host.wait_until_off()
    host.boot()
    host.wait_until("the reboot has ended", lambda: not host.get("/v1/reboot")["is_active"])

    assert "Reboot node1 (a kernel was installed since the last boot)." in plan
    assert "Down until it is back: shop.web." in plan
    assert host.run(read_boot_id) != boot_id
    assert host.get("/v1/reboot")["rebooted"] == ["node1"]
    assert host.get("/v1/status")["needing_reboot"] == []
    assert "shop.web" in running(host)


def test_cluster_keeps_its_last_write_and_recovers_when_all_nodes_lose_power(host: VirtualMachine) -> None:
    (token,) = re.findall(r"swjoin\S+", host.cli("cluster", "join-token", "create", "--role=voter", "--uses=2"))
    timing = "\n".join(TIMING)

    def has_three_voters() -> bool:
        status = host.get("/v1/status")
        return bool(status["leader"]) and status["nodes_alive"] == len(status["voters"]) == 3

    for name, port in (("node2", 9421), ("node3", 9431)):
        host.run(VOTER.format(name=name, address=ADDRESS, port=port, api_port=port - 1, token=token, timing=timing))
    host.run("systemctl enable node2 node3; sync; systemctl start node2 node3")
    host.wait_until("three nodes vote", has_three_voters)
    host.run("swarmlet job run shop.job")
    host.wait_until("the job runs", lambda: "shop.job" in running(host))
    host.run("cat >late.yaml; swarmlet deploy late -f late.yaml --detach", LATE_STACK.encode())

    host.cut_power()
    host.boot()

    host.wait_until("three nodes vote again", has_three_voters)
    stacks = host.wait_until("a leader confirms the state", lambda: host.get("/v1/stacks?consistency=linearizable"))
    assert {stack["name"] for stack in stacks["items"]} == {"shop", "late"}
    host.wait_until("web and the job run", lambda: running(host) >= {"shop.web", "shop.job"})
    host.wait_until("the task is connected", lambda: is_connected(host))
    assert host.get("/v1/jobs/shop.job")["runs"][0]["succeeded"] == 0


def test_uninstall_leaves_no_process_container_rule_profile_or_unit(host: VirtualMachine) -> None:
    host.run("systemctl stop node2 node3 || true")

    host.run("swarmlet uninstall --purge --yes --force")

    assert host.run("pgrep -af '[s]warmlet[. ]'", check=False) == ""
    assert "swarmlet" not in host.run("nft list tables; podman network ls; cat /sys/kernel/security/apparmor/profiles")
    assert host.run("podman ps --all --quiet") == ""
    assert (
        host.run(
            "find /etc/systemd /etc/apparmor.d /opt /usr/local/bin -name 'swarmlet*' ! -path '*/docker.service.d/*'"
        )
        == ""
    )
