"""The libnghttp2 binding: fuzzing, exceptions in callbacks, and use after it is freed."""

import os
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

from swarmlet.dataplane.ingress.http2.events import ErrorCode
from swarmlet.dataplane.ingress.http2.floods import INITIAL_CREDIT, FloodGuard
from swarmlet.dataplane.ingress.http2.session import Http2Session
from tests.dataplane.ingress.http2_client import GOAWAY, PING, PREFACE, SETTINGS, a_header_block, frame, headers

pytestmark = pytest.mark.needs("libnghttp2-14")
REQUEST = PREFACE + frame(SETTINGS) + headers(a_header_block())
POISON_FREED_MEMORY = {
    "MALLOC_PERTURB_": "165",
    "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0",
    "PYTHONMALLOC": "debug",
}


@pytest.mark.parametrize(
    "seeds", [pytest.param(500, marks=pytest.mark.cluster), pytest.param(20_000, marks=pytest.mark.full)]
)
def test_mutated_frames_never_crash_the_process(seeds: int) -> None:
    argv = [sys.executable, "-X", "faulthandler", "-m", "tests.dataplane.ingress.http2_fuzzer", "0", str(seeds)]
    environment = os.environ | POISON_FREED_MEMORY | {"PYTHONPATH": os.pathsep.join(sys.path)}

    fuzzer = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)

    assert (fuzzer.returncode, fuzzer.stderr) == (0, ""), f"seed {fuzzer.stdout.split()[-1:]}: {fuzzer.stderr}"


def test_exception_in_a_callback_fails_only_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    session = Http2Session(is_client=False)
    monkeypatch.setattr("swarmlet.dataplane.ingress.http2.session.RECEIVED_BLOCK_BYTES_MAX", None)

    with capture_logs() as logged:
        session.receive(REQUEST)

    assert session.is_finished and session.output.endswith(frame(GOAWAY, 0, ErrorCode.INTERNAL_ERROR.to_bytes(8)))
    assert [type(entry["exc_info"]) for entry in logged] == [TypeError]


def test_freed_session_ignores_every_call() -> None:
    session = Http2Session(is_client=False)
    session.receive(REQUEST)
    session.close()
    session.output.clear()

    session.send_headers(1, [(b":status", b"200")], is_last=False)
    session.acknowledge_data(1, 1)
    session.reset_stream(1, ErrorCode.CANCEL)
    session.send_ping()
    session.fail(ErrorCode.CANCEL)

    assert session.send_data(1, memoryview(b"a"), is_last=True) is None
    assert (session.receive(REQUEST), session.output, session.is_finished) == ([], b"", True)


@pytest.mark.parametrize("size_bytes", [1, 5, 9, 17, 4_096])
def test_frames_are_counted_however_they_are_split(size_bytes: int) -> None:
    guard, data = FloodGuard(is_client=False), PREFACE + frame(PING, 0, bytes(8)) * INITIAL_CREDIT

    assert all(guard.admit(data[start : start + size_bytes], ()) for start in range(0, len(data), size_bytes))
    assert not guard.admit(frame(SETTINGS), ())
