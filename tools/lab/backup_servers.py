"""Real servers for backup repositories: `rclone serve s3`, and OpenSSH for SFTP.

Debian's rclone is too old to serve S3, so it comes from conda-forge.
"""

import getpass
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from lab import conda_tools
from lab.cluster import eventually
from lab.ports import a_free_port, is_port_listening
from lab.workspace import run

SSHD = Path("/usr/sbin/sshd")
BUCKET, ACCESS_KEY, SECRET_KEY = "backups", "lab-access-key", "lab-secret-key-4f1c"
START_DEADLINE_S = 60.0


class SftpServer(NamedTuple):
    url: str
    key_file: Path
    known_hosts_file: Path


def why_no_s3() -> str | None:
    return conda_tools.why_unavailable("rclone")


def why_no_sftp() -> str | None:
    return None if SSHD.exists() else "needs sshd: apt-get install openssh-server"


@contextmanager
def s3_server(directory: Path, host: str = "127.0.0.1") -> Iterator[str]:
    """Serve a directory over S3, and yield the repository URL of its bucket. It accepts only the keys above."""
    (directory / "s3" / BUCKET).mkdir(parents=True, exist_ok=True)
    port = a_free_port()
    options = ("--addr", f"{host}:{port}", "--auth-key", f"{ACCESS_KEY},{SECRET_KEY}", "--config", "/dev/null")
    rclone = conda_tools.install("rclone")
    with _serve((str(rclone), "serve", "s3", *options, str(directory / "s3")), directory, host, port):
        yield f"s3:http://{host}:{port}/{BUCKET}"


@contextmanager
def sftp_server(directory: Path, command: str = "internal-sftp") -> Iterator[SftpServer]:
    """Serve SFTP, or another command, on loopback to the current user, with new host and user keys."""
    (directory / "sftp").mkdir(parents=True)
    for name in ("host_key", "user_key"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / name))
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)
    port, known_hosts = a_free_port(), directory / "known_hosts"
    known_hosts.write_text(f"[127.0.0.1]:{port} {(directory / 'host_key.pub').read_text()}")
    settings = (
        *(f"ListenAddress 127.0.0.1:{port}", f"HostKey {directory}/host_key", "PidFile none", "StrictModes no"),
        *(f"AuthorizedKeysFile {directory}/user_key.pub", "PasswordAuthentication no", "UsePAM yes"),
        *("Subsystem sftp internal-sftp", f"ForceCommand {command}", "DisableForwarding yes"),
    )
    (directory / "sshd_config").write_text("\n".join(settings) + "\n")
    with _serve((str(SSHD), "-D", "-e", "-f", str(directory / "sshd_config")), directory, "127.0.0.1", port):
        url = f"sftp://{getpass.getuser()}@127.0.0.1:{port}/{directory}/sftp"
        yield SftpServer(url, directory / "user_key", known_hosts)


@contextmanager
def _serve(argv: Sequence[str], directory: Path, host: str, port: int) -> Iterator[None]:
    with (
        (directory / f"{Path(argv[0]).name}.log").open("ab") as log,
        subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            eventually(f"{argv[0]} to listen", lambda: is_port_listening(host, port), START_DEADLINE_S)
            yield
        finally:
            process.kill()
