"""A host's need for a reboot, and the request for one. tests/system/test_reboot.py has the real units."""

import os
import time
from pathlib import Path

import pytest

from swarmlet.node import host_reboot


def a_host(root: Path, booted_at: float) -> Path:
    for directory in ("proc", "boot", "run"):
        (root / directory).mkdir()
    (root / "proc/stat").write_text(f"cpu 1 2 3\nbtime {booted_at:.0f}\nprocesses 4\n")
    kernel = root / "boot/vmlinuz-6.1.0-40-amd64"
    kernel.touch()
    os.utime(kernel, (0, 0))  # as old as its package
    return root


def test_kernel_that_was_installed_since_the_boot_needs_a_reboot(tmp_path: Path) -> None:
    assert "kernel" in host_reboot.find_reboot_reason(a_host(tmp_path, booted_at=time.time() - 3600))


def test_after_a_reboot_only_the_package_manager_s_file_asks_for_another(tmp_path: Path) -> None:
    root = a_host(tmp_path, booted_at=time.time() + 3600)
    assert host_reboot.find_reboot_reason(root) == ""

    (root / "run/reboot-required").touch()

    assert host_reboot.find_reboot_reason(root) == "updated packages require it"


def test_only_the_host_s_own_service_can_request_a_reboot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    request = tmp_path / "reboot-request"
    unit = tmp_path / "swarmlet-reboot.path"
    unit.touch()
    monkeypatch.setattr(host_reboot, "REQUEST", request)
    monkeypatch.setattr(host_reboot, "PATH_UNIT", unit)

    host_reboot.set_reboot_request(is_requested=True)
    assert not request.exists()

    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    host_reboot.set_reboot_request(is_requested=True)
    assert request.exists()

    host_reboot.set_reboot_request(is_requested=False)
    assert not request.exists()
