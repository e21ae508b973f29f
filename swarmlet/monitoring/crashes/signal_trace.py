"""Names the process whose signal ended a container, from the kernel's tracepoint `signal_generate`.

Rules:
- All agents of a host, past and present, share one tracefs instance. The kernel filters into a small ring, and an agent
  reads that only at a death. Reading consumes nothing.
- No name is better than a wrong one: exactly one process must have sent that signal shortly before the end.
- The trace counts processes as the host does, so an agent in a pid namespace does not use it.
- A process chooses its name, line ends included. The sender's name has a fixed width, and the 15 bytes of the target's
  are too few to imitate the rest of a line.

Sources: kernel documentation trace/ftrace.rst ('Instances'), include/trace/events/signal.h; decision record 0206.
"""

import os
import re
import signal
from collections.abc import Sequence
from pathlib import Path

import structlog
from msgspec import Struct

from swarmlet.model.evidence import SignalSender
from swarmlet.node.runtime.interface import EndedProcess

INSTANCE = Path("/sys/kernel/tracing/instances/swarmlet")
HOST_PID_NAMESPACE = 0xEFFFFFFC
"""PROC_PID_INIT_INO."""
SENT_WITHIN_S = 10.0
"""A program may clean up first, and a large one takes seconds to free its memory."""
TRACED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGKILL, signal.SIGTERM)
"""Programs use the others among themselves, often enough to flood the ring."""
SENT_BY_A_PROCESS = (0, -1, -6)
"""SI_USER, SI_QUEUE, SI_TKILL. With another code, the trace names whichever process had the processor."""
NAME_FORGOTTEN = "<...>"

_DELIVERED = f"result == 0 && ({' || '.join(f'sig == {each:d}' for each in TRACED)})"
_CHILD_KILLED = f"sig == {signal.SIGCHLD:d} && code == {os.CLD_KILLED}"
_ENABLE = "events/signal/signal_generate/enable"
SETTINGS = {
    "buffer_size_kb": "16",  # for each processor: about 300 signals
    "trace_clock": "mono",
    "events/signal/signal_generate/filter": f"({_DELIVERED}) || ({_CHILD_KILLED})",
    _ENABLE: "1",
}
"""In this order. The agent's unit lets it write these files and no others."""
_LINE = re.compile(
    rb"^(?P<name>.{16})-(?P<sender>\d+) +(?:\([ \d-]+\) )?\[\d+\] (?:\S{4,5} )? *(?P<at>\d+\.\d{6}): signal_generate: "
    rb"sig=(?P<number>\d+) errno=-?\d+ code=(?P<code>-?\d+) comm=.{0,15} pid=(?P<target>\d+) grp=\d res=\d$",
    re.DOTALL | re.MULTILINE,
)

log = structlog.get_logger()


class TracedSignal(Struct, frozen=True):
    at: float
    """Monotonic."""
    number: int
    code: int
    target: int
    sender: int
    sender_name: str


class SignalTrace:
    """The methods block."""

    def __init__(self, instance: Path = INSTANCE, pid_namespace: Path = Path("/proc/self/ns/pid")) -> None:
        self._instance, self._pid_namespace = instance, pid_namespace
        self._is_on = False

    def start(self) -> None:
        try:
            if self._pid_namespace.stat().st_ino != HOST_PID_NAMESPACE:
                log.info("signals_not_traced", problem="the agent is in a pid namespace")
                return
            self._instance.mkdir(exist_ok=True)
            if not (self._instance / _ENABLE).read_text().startswith("1"):  # setting the clock empties the ring
                for name, value in SETTINGS.items():
                    (self._instance / name).write_text(value)
            self._is_on = True
        except OSError as error:
            log.info("signals_not_traced", problem=str(error))

    def read(self) -> list[TracedSignal]:
        """Raises `OSError`."""
        return traced_signals((self._instance / "trace").read_bytes()) if self._is_on else []


def traced_signals(trace: bytes) -> list[TracedSignal]:
    return [
        TracedSignal(
            at=float(line["at"]),
            number=int(line["number"]),
            code=int(line["code"]),
            target=int(line["target"]),
            sender=int(line["sender"]),
            sender_name=line["name"].lstrip(b" ").decode(errors="replace"),
        )
        for line in _LINE.finditer(trace)
    ]


def sender_of(number: int, ended: EndedProcess, trace: Sequence[TracedSignal], *, is_init: bool) -> SignalSender | None:
    """An init process passes signals on to its child, and exits with 128 + N when signal N has killed that."""
    since = max(ended.seen_at, ended.ended_at - SENT_WITHIN_S)
    recent = [each for each in trace if since <= each.at <= ended.ended_at]
    sent = [each for each in recent if each.number == number and each.target == ended.pid]
    if is_init and not (sent and number == signal.SIGKILL):
        children = {each.sender for each in recent if each.number == signal.SIGCHLD and each.target == ended.pid}
        if len(children) > 1:  # the trace does not say which of them was the program
            return None
        sent += [each for each in recent if each.number == number and each.target in children]
        sent = [each for each in sent if each.sender != ended.pid]
    if len({each.sender for each in sent}) != 1 or any(each.code not in SENT_BY_A_PROCESS for each in sent):
        return None
    name = sent[0].sender_name
    return SignalSender(pid=sent[0].sender, name="" if name == NAME_FORGOTTEN else name)
