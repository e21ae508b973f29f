"""The removal of labs whose run was killed."""

import os

import pytest

from lab import workspace


@pytest.mark.parametrize("is_own", [True, False])
def test_a_user_sweeps_only_own_labs(tmp_path, monkeypatch, is_own):
    abandoned = tmp_path / f"{workspace.PREFIX}abandoned"
    abandoned.mkdir()
    owner = abandoned.stat().st_uid
    monkeypatch.setattr(workspace, "PARENT", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: owner if is_own else owner + 1)

    workspace.sweep()

    assert abandoned.exists() is not is_own
