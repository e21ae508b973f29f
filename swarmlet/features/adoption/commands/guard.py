"""The process that ends an adoption if its command does not: after an error, a signal, or `kill -9`.

It starts before the first change, in a session of its own, and waits until the command closes its input or dies. It
then does what the journal leaves to do. It writes to a file, so that a closed terminal cannot disturb it.
"""

import signal
import subprocess  # nosec B404 # runs this module
import sys
import time
from contextlib import suppress
from pathlib import Path

from swarmlet.cli.connection import connect
from swarmlet.cli.options import CONTEXT
from swarmlet.errors import SwarmletError
from swarmlet.features.adoption.commands.journal import Step, read_journal
from swarmlet.features.adoption.commands.recovery import settle

LOG_NAME = "guard.log"
UNDO = b"undo"
RETRY_S = 2.0
PATIENCE_S = 3600.0
"""How long the guard tries while neither system is known to serve."""
ENDING_SIGNALS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)


class Guard:
    """The command's handle of a guard process."""

    def __init__(self, directory: Path, lock: int) -> None:
        """Start the process. It inherits `lock`, so that no other adoption begins before it has ended."""
        self._log = directory / LOG_NAME
        # -P keeps the project's own Python files from being imported as root.
        command = [sys.executable, "-P", "-u", "-m", __name__, str(directory), CONTEXT.get() or ""]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(  # nosec B603
                command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                pass_fds=[lock],
                start_new_session=True,
            )

    @property
    def is_alive(self) -> bool:
        """Whether the process is still there."""
        return self._process.poll() is None

    def release(self, *, must_undo: bool) -> None:
        """Let the guard act, and show its output until it has ended."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError), self._process.stdin as pipe:
            pipe.write(UNDO if must_undo else b"")
        with self._log.open(errors="replace") as log:
            has_ended = False
            while not has_ended:
                time.sleep(0.05)
                has_ended = not self.is_alive
                with suppress(OSError):  # the terminal is gone
                    print(log.read(), end="", file=sys.stderr, flush=True)


def _guard(directory: Path) -> None:
    for number in ENDING_SIGNALS:
        signal.signal(number, lambda *_: None)  # unlike SIG_IGN, this is not inherited by `docker`
    may_finish = sys.stdin.buffer.read() != UNDO
    deadline = time.monotonic() + PATIENCE_S
    last_message = ""
    while (journal := read_journal(directory)) is not None:
        try:
            settle(connect(), journal, may_finish=may_finish)
        except (SwarmletError, OSError) as error:
            does_docker_serve = journal.step in (Step.COPYING, Step.RETURNED)
            if does_docker_serve or time.monotonic() > deadline:
                print(f"The adoption is not cleaned up ({error}). Correct that, and run 'swarmlet adopt' again.")
                return
            if str(error) != last_message:
                last_message = str(error)
                print(f"{journal.stack} may be down ({error}). Trying again for an hour, even without this command.")
            # A stack that cannot be removed now may serve meanwhile. Going back later would set its writes aside.
            may_finish = True
            time.sleep(RETRY_S)


if __name__ == "__main__":
    CONTEXT.set(sys.argv[2] or None)
    _guard(Path(sys.argv[1]))
