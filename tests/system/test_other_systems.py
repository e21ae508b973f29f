"""A Debian 13 server with sudo-rs and the Rust coreutils, like Ubuntu 26.04, that claims to be an unknown distribution.

The tests run in order, and each leaves the server as the next expects it.
"""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import distribution
from lab.cluster import ROOT, SWARMLET
from lab.servers import PASSWORD, USER, Server, ServerLab, run_in, server_lab
from swarmlet.features.machines.release import Release, Target, build_release
from tests.system.fresh_hosts import PUBLIC_IMAGE

pytestmark = pytest.mark.full

TIMEOUT_S = 900.0
FLAG = "--allow-unsupported-os"
LIBRARIES = "ls /var/lib/swarmlet/libraries 2>/dev/null | cut -d- -f1"
DOWNLOAD = "apt-get update -qq; mkdir /packages; cd /packages; apt-get download -qq sudo-rs rust-coreutils"
DISGUISE = """
dpkg --install /var/tmp/packages/*.deb; chmod u+s /usr/lib/cargo/bin/sudo
for program in /usr/lib/cargo/bin/coreutils/* /usr/lib/cargo/bin/*sudo; do
  name=${program##*/}
  for place in /usr/bin /usr/sbin; do [ ! -e $place/$name ] || busybox ln -sf $program $place/$name; done
done
sed -i /^Defaults/d /etc/sudoers
rm /etc/os-release /usr/bin/apt* /usr/bin/dpkg*
printf 'ID=other\\nVERSION_ID=1\\nPRETTY_NAME="Other Linux"\\n' >/etc/os-release
"""
EC2_POOL = "{provider: ec2, settings: {}, credentials: [AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY], max_count: 1}"


@pytest.fixture(scope="module")
def lab() -> Iterator[ServerLab]:
    try:
        with server_lab("trixie") as lab:
            yield lab
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="module")
def server(lab: ServerLab) -> Server:
    downloaded = distribution.prepared("trixie", "rust", DOWNLOAD, lambda root: run_in(root, DOWNLOAD))
    server = lab.create(preinstalled=True)
    shutil.copytree(downloaded / "packages", server.path("/var/tmp/packages"))
    server.run(DISGUISE)
    assert "sudo-rs" in server.run("sudo --version 2>&1") and "GNU" not in server.run("mv --version")
    return server


def cli(lab: ServerLab, *arguments: str, password: str = "", status: int = 0) -> str:
    done = subprocess.run(
        [SWARMLET, *arguments], env=lab.environment, input=password, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        text=True, timeout=TIMEOUT_S, check=False,
    )  # fmt: skip
    print(done.stdout)  # noqa: T201
    assert done.returncode == status
    return done.stdout


def init(lab: ServerLab, *options: str, password: str = PASSWORD, status: int = 0) -> str:
    host = f"{USER}@{lab.servers[0].address}"
    return cli(lab, "machine", "init", host, "--sudo-password-file=-", *options, password=password, status=status)


def build(package: Path = ROOT / "swarmlet") -> Release:
    return build_release([Target("3.13", "amd64")], package)


def test_wrong_password_is_named(lab: ServerLab, server: Server) -> None:
    assert "sudo rejected the password" in init(lab, password="battery staple", status=1)


def test_refusals_name_the_flag_or_the_missing_program(lab: ServerLab, server: Server) -> None:
    shutil.copy(build().path, server.path("/root/release.tar"))
    server.run("cd /root; tar -xf release.tar")

    assert FLAG in init(lab, status=1)
    assert FLAG in server.run("! sh /root/install.sh 2>&1")
    hidden = f"mv /usr/bin/podman /root; ! sh /root/install.sh {FLAG} 2>&1; mv /root/podman /usr/bin"
    assert "podman is missing" in server.run(hidden)
    assert server.run("ls /opt") == ""


def test_host_that_fails_the_doctor_gets_no_release(server: Server) -> None:
    server.run("systemd-run --unit=squatter busybox httpd -f -p 8421")
    try:
        output = server.run(f"! sh /root/install.sh {FLAG} 2>&1")
    finally:
        server.run("systemctl stop squatter")

    assert 'failure agent address = "[::]:8421" is in use' in output
    assert server.run("ls /opt/swarmlet/releases; ls /usr/local/bin") == ""


def test_allowed_host_runs_tasks_and_its_user_needs_no_password_afterwards(lab: ServerLab, server: Server) -> None:
    assert "adding the sudo rule" in init(lab, FLAG, "--set=scheduling.agent_grace=120")
    server.load_image(PUBLIC_IMAGE)

    cli(lab, "deploy", "hello", "-f", str(ROOT / "docs/examples/hello/compose.yaml"))

    assert "hello from" in server.run(f"curl -s --retry 9 --retry-all-errors http://{server.address}:8080/")
    server.run(f"! runuser -u {USER} -- sudo -n swarmlet status")


def test_optional_libraries_are_unpacked_when_they_are_first_used(lab: ServerLab, server: Server) -> None:
    assert server.run(f"{LIBRARIES}; find /opt/swarmlet -type d -name botocore") == ""

    server.path("/root/pool.yaml").write_text(EC2_POOL)
    # A provider validates its settings after it has imported its SDK.
    for command in ("pool set cloud -f", "add new --provider"):  # in the agent, and in the CLI
        refused = f"! AWS_ACCESS_KEY_ID=unused AWS_SECRET_ACCESS_KEY=unused swarmlet machine {command} /root/pool.yaml"
        assert "ec2 setting" in server.run(f"{refused} 2>&1")
    assert {"boto3", "botocore"} <= set(server.run(LIBRARIES).split())


def test_upgrade_needs_no_flag(lab: ServerLab, server: Server, tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "swarmlet", tmp_path / "swarmlet", ignore=distribution.NOT_COPIED)
    (package / "marker").touch()
    release = build(package)

    cli(lab, "cluster", "upgrade", f"--release={release.path}", "--settle=1s")

    assert server.run("readlink /opt/swarmlet/current") == f"releases/{release.id}"
    # The new release finds its optional libraries too.
    credentials = "AWS_ACCESS_KEY_ID=unused AWS_SECRET_ACCESS_KEY=unused"
    refused = f"! {credentials} swarmlet machine pool set cloud -f /root/pool.yaml"
    assert "ec2 setting" in server.run(f"{refused} 2>&1")


def test_uninstall_needs_no_package_manager(server: Server) -> None:
    server.run("swarmlet uninstall --purge --yes --force")

    assert server.run("find /opt /etc /var/lib /usr/local/bin -maxdepth 2 -name 'swarmlet*'") == ""
