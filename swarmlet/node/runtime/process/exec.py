"""Running a command beside a task's process: same environment, working folder and user, its own process group.

That this host lacks descriptors, memory or processes says nothing of the command: the runtime is not available, then.
"""

import asyncio
import contextlib
import errno
import os
import secrets
import signal
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from typing import Any

from swarmlet.node.runtime.interface import EXEC_OUTPUT_BYTES_MAX, ExecResult, ExecTimedOut, RuntimeUnavailable
from swarmlet.node.runtime.process.command import account_of
from swarmlet.node.runtime.processes import MARK, end_marked

CANNOT_RUN = 126
NOT_FOUND = 127
LACKS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN)


async def run_beside(
    argv: tuple[str, ...], environment: dict[str, str], working_dir: str, user: str, timeout_s: float
) -> ExecResult:
    """As a shell does, 127 for a command that doesn't exist and 126 for one that can't be run."""
    account = account_of(user)
    identity: dict[str, Any] = {"user": account[0], "group": account[1], "extra_groups": []} if account else {}
    name = secrets.token_hex(8)
    try:
        process = await asyncio.create_subprocess_exec(
            *argv,
            env={**environment, MARK: name},
            cwd=working_dir,
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=STDOUT,
            start_new_session=True,
            **identity,
        )
    except asyncio.CancelledError:
        await asyncio.to_thread(end_marked, name)  # it may have begun
        raise
    except FileNotFoundError as error:
        return ExecResult(NOT_FOUND, f"{error.filename}: {error.strerror}")
    except OSError as error:
        if error.errno in LACKS:
            raise RuntimeUnavailable("process", f"{argv[0]} can't be started: {error.strerror}") from None
        return ExecResult(CANNOT_RUN, f"{error.filename}: {error.strerror}")
    is_over = False
    try:
        async with asyncio.timeout(timeout_s):
            output = await _output(process)
            exit_code = await process.wait()
        is_over = True
    except TimeoutError:
        raise ExecTimedOut(argv, timeout_s) from None
    finally:
        if not is_over:  # its time is up, or nobody waits for it any more
            await asyncio.to_thread(end_marked, name)
        await _end(process)
    return ExecResult(exit_code if exit_code >= 0 else 128 - exit_code, output.decode(errors="replace"))


async def _output(process: Process) -> bytes:
    assert process.stdout is not None
    output = bytearray()
    while data := await process.stdout.read(EXEC_OUTPUT_BYTES_MAX):
        output += data[: EXEC_OUTPUT_BYTES_MAX - len(output)]
    return bytes(output)


async def _end(process: Process) -> None:
    """Whatever is left of the command's group goes, and its pipe with it."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
