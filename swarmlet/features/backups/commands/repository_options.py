"""The options that open a backup repository. Secrets come from files or variables, never from arguments."""

import os
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import read_text
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.model.backups import RepositoryAccess

PasswordFileOption = Annotated[Path | None, typer.Option(exists=True, help="File with the repository's password.")]
CaFileOption = Annotated[Path | None, typer.Option(exists=True, help="S3: CA certificate to verify the server with.")]
SshKeyOption = Annotated[Path | None, typer.Option(exists=True, help="SFTP: private key, without a passphrase.")]
KnownHostsOption = Annotated[
    Path | None, typer.Option(exists=True, help="SFTP: the server's host key, as ssh-keyscan prints it.")
]
StateOption = Annotated[str, typer.Option(metavar="ID", help="Use this saved state of the repository, not the newest.")]


def read_access(
    url: str, password_file: Path | None, ca_file: Path | None, ssh_key: Path | None, known_hosts: Path | None
) -> RepositoryAccess:
    """Collect a repository's credentials. Those for S3 come from the usual `AWS_*` variables."""
    variables = os.environ if url.startswith("s3:") else {}
    if url.startswith("s3:") and not (variables.get("AWS_ACCESS_KEY_ID") and variables.get("AWS_SECRET_ACCESS_KEY")):
        raise typer.BadParameter("S3 needs the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    # AWS's temporary keys begin with ASIA.
    if variables.get("AWS_SESSION_TOKEN") or variables.get("AWS_ACCESS_KEY_ID", "").startswith("ASIA"):
        problem = "these S3 keys are temporary, and the cluster could not renew them"
        raise typer.BadParameter(f"{problem}: use a permanent access key, and unset AWS_SESSION_TOKEN")
    if url.startswith("sftp:") and not (ssh_key and known_hosts):
        raise typer.BadParameter("SFTP needs --ssh-key and --known-hosts")
    password = _read(password_file).rstrip("\r\n")
    if password_file and not password:
        raise typer.BadParameter(f"{password_file} is empty")

    with translate_validation_errors():
        return RepositoryAccess(
            url=url.rstrip("/"),
            password=password,
            access_key=variables.get("AWS_ACCESS_KEY_ID", ""),
            secret_key=variables.get("AWS_SECRET_ACCESS_KEY", ""),
            region=variables.get("AWS_DEFAULT_REGION", ""),
            ca=_read(ca_file),
            ssh_key=_read(ssh_key),
            known_hosts=_read(known_hosts),
        )


def _read(file: Path | None) -> str:
    return read_text(file) if file else ""
