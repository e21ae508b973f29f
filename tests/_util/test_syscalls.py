"""The system calls behave as those of `os` are documented to."""

import os
import select
import subprocess
from pathlib import Path

import pytest

from swarmlet._util.syscalls import memfd_create, pidfd_open


def test_memory_file_keeps_its_content_and_is_not_inherited() -> None:
    with os.fdopen(memfd_create("note"), "wb", buffering=0) as file:
        file.write(b"kept")
        path = Path(f"/proc/self/fd/{file.fileno()}")

        assert (path.read_bytes(), str(path.readlink())) == (b"kept", "/memfd:note (deleted)")
        assert not os.get_inheritable(file.fileno())


def test_pidfd_becomes_readable_when_its_process_exits() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, os.fdopen(pidfd_open(child.pid), "rb") as pidfd:
        assert not os.get_inheritable(pidfd.fileno())
        assert select.select([pidfd], [], [], 0)[0] == []
        child.stdin.close()
        assert select.select([pidfd], [], [], 60)[0] == [pidfd]


def test_pidfd_of_a_process_that_is_gone_is_a_lookup_error() -> None:
    with subprocess.Popen(["true"]) as child:
        pass

    with pytest.raises(ProcessLookupError):
        pidfd_open(child.pid)
