"""`python -m swarmlet.traffic DIRECTORY`: started by an agent, which gives it all that it needs to know."""

import asyncio
import sys
from pathlib import Path

import uvloop

from swarmlet import interpreter


def main() -> None:
    interpreter.do_without("rich")  # structlog paints tracebacks with it, for terminals
    from swarmlet.traffic.helpers import help_out
    from swarmlet.traffic.messages import Start
    from swarmlet.traffic.process import TrafficProcess

    start = Start.unpack(sys.stdin.buffer.read())
    interpreter.tune()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run((help_out if start.helps else TrafficProcess.run)(Path(sys.argv[1]), start))


if __name__ == "__main__":
    main()
