"""The credentials of a backup repository, as the commands read them."""

import pytest
import typer

from swarmlet.features.backups.commands.repository_options import read_access


@pytest.mark.parametrize(("access_key", "token"), [("from-another-provider", "token"), ("ASIAEXAMPLE", "")])
def test_temporary_s3_keys_are_refused(monkeypatch: pytest.MonkeyPatch, access_key: str, token: str) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_SESSION_TOKEN", token)

    with pytest.raises(typer.BadParameter, match="temporary"):
        read_access("s3:https://s3.example.org/bucket", None, None, None, None)
    assert read_access("/backups", None, None, None, None).access_key == ""
