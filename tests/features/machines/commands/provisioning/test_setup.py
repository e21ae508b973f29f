"""The options of a host's setup: `--set`, and restoring onto a host without a configuration."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from swarmlet.main.cli import app
from swarmlet.node.config import Config
from tests.cluster.recovery.test_of_a_node import a_backup


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("init host.invalid --set ingress.acme.emial=x", "ingress.acme.em"),
        ("init host.invalid --acme-email ops", "must be an email address"),
        ("add host.invalid --set ingress.acme.email=a@b.c", "swarmlet cluster settings set ingress.acme.email=a@b.c"),
        ("add host.invalid --set nonsense", "must be KEY=VALUE"),
        ("add host.invalid --set name=x", "use NAME=HOST"),
        (f"restore cluster.backup host.invalid --password-file {__file__}", "must start with s3: or sftp:"),
    ],
    ids=["unknown key", "bad email", "cluster key", "no value", "name", "file"],
)
def test_bad_option_is_refused_before_any_login(arguments: str, problem: str) -> None:
    result = CliRunner().invoke(app, ["machine", *arguments.split()])

    assert problem in f"{result.output}{result.exception}"


def test_restore_creates_a_missing_configuration_only_if_it_succeeds(tmp_path: Path) -> None:
    file, backup = tmp_path / "node.toml", tmp_path / "backup"
    a_backup(backup, cluster="other")
    settings = ("name=new", "address=127.0.0.9", f"data_dir={tmp_path}/data", "runtime.workers=9")

    def restore(*options: str) -> tuple[int, bool]:
        command = ["cluster", "restore", str(backup), f"--config={file}", *(f"--set={text}" for text in settings)]
        return CliRunner().invoke(app, [*command, *options]).exit_code, file.exists()

    assert restore() == (1, False)
    assert restore("--set=cluster=other", "--dry-run") == (0, False)
    assert restore("--set=cluster=other") == (0, True)
    assert restore() == (1, True)
    config = Config.load(file)
    assert (config.cluster, config.runtime.workers) == ("other", 9)
