"""Entry point of the data plane process: `python -m swarmlet.dataplane DIRECTORY`.

The agent starts it and passes its configuration on stdin.
"""

import asyncio
import resource
import sys
from contextlib import suppress
from pathlib import Path

import uvloop

from swarmlet._util import interpreter


def main() -> None:
    """Read the start parameters from stdin, drop privileges and run the main or a worker process."""
    interpreter.hide_rich()
    from swarmlet.dataplane.host.privileges import drop_privileges
    from swarmlet.dataplane.process import DataPlaneProcess
    from swarmlet.dataplane.protocol.messages import StartupState
    from swarmlet.dataplane.service_ips.handshakes import RAW_SOCKET, open_raw_socket
    from swarmlet.dataplane.workers import run_worker

    start = StartupState.unpack(sys.stdin.buffer.read())

    is_worker = start.helps is not None  # only a worker is told which main process it serves
    has_service_discovery = bool(start.setup.virtual)  # the range of service IPs, or empty
    # Opening the raw socket needs a capability that is dropped below. A successor process inherits the socket.
    if has_service_discovery and not is_worker and not any(row[:2] == RAW_SOCKET for row in start.listeners):
        with suppress(OSError):  # `HandshakeGate` tries again and logs the error
            start = start._replace(listeners=(*start.listeners, (*RAW_SOCKET, open_raw_socket().detach())))

    directory = drop_privileges(Path(sys.argv[1]))
    interpreter.forbid_core_dumps()
    is_successor = start.ready >= 0  # a descriptor for signalling readiness to the predecessor, or -1
    if is_successor:
        # The descriptor limit is inherited from the predecessor, and an agent without CAP_SYS_RESOURCE cannot raise it.
        limit = min(start.setup.descriptors, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    interpreter.tune_interpreter()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        run_process = run_worker if start.helps else DataPlaneProcess.run
        runner.run(run_process(directory, start))


if __name__ == "__main__":
    main()
