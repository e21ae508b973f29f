"""Tests for exec against a fake engine that reproduces a rare Podman behaviour."""

import struct
from pathlib import Path

from aiohttp import web

from swarmlet.node.runtime.interface import ContainerId, ExecResult
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.execs import ExecRunner

OUTPUT = b"accepting connections\nError: read unixpacket @->/proc/self/fd/12/attach: read: connection reset by peer\n"
"""Podman's output for a command that exited before the engine began to read."""


async def answer(request: web.Request) -> web.Response:
    match request.path.rpartition("/")[2]:
        case "exec":
            return web.json_response({"Id": "s1"})
        case "start":
            return web.Response(body=struct.pack(">BxxxI", 1, len(OUTPUT)) + OUTPUT)
        case _:
            return web.json_response({"ExitCode": 0})


async def test_podman_socket_error_is_stripped_from_exec_output(tmp_path: Path) -> None:
    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.UnixSite(runner, tmp_path / "engine").start()
    engine = PodmanEngine(f"unix://{tmp_path}/engine", workers=1)
    execs = ExecRunner(engine)
    try:
        assert await execs.run(ContainerId("c1"), ("pg_isready",), 20) == ExecResult(0, "accepting connections\n")
    finally:
        await execs.close()
        await engine.close()
        await runner.cleanup()
