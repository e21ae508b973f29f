"""Run kubectl and skopeo. Secrets and data reach them only through standard input."""

import json
import os
import select
import shutil
import subprocess  # nosec B404 # runs the user's own kubectl and skopeo
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from swarmlet.cli.output import heartbeat
from swarmlet.errors import ActionFailed
from swarmlet.features.kubernetes.commands.migration.core.objects import Object

REQUEST_TIMEOUT_S = 120.0
TRANSFER_TIMEOUT_S = 3600.0
ERROR_LINES_MAX = 5
ERROR_BYTES_MAX = 65_536
Write = Callable[[bytes], None]


def run_program(
    argv: list[str], purpose: str, feed: Callable[[Write], None] | None = None, timeout_s: float = REQUEST_TIMEOUT_S
) -> bytes:
    """Run a program and return its output. Raises `ActionFailed` with "cannot `purpose`" and its last errors.

    `feed` is called with a function that writes to the program. `timeout_s` limits the time without input or output.
    """
    if shutil.which(argv[0]) is None:
        raise ActionFailed("NotInstalled", f"a migration needs {argv[0]}: install it on this machine")
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as process:  # nosec B603
        try:
            with heartbeat(f"trying to {purpose}"):
                output, errors = _communicate(process, feed, timeout_s)
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ActionFailed("ProgramFailed", f"cannot {purpose}: {argv[0]} stalled for {timeout_s:g} s") from None
        finally:
            process.kill()
    if status:
        lines = errors.decode(errors="replace").splitlines()[-ERROR_LINES_MAX:] or [f"{argv[0]} failed ({status})"]
        raise ActionFailed("ProgramFailed", f"cannot {purpose}: " + "\n  ".join(lines))
    return output


def _communicate(
    process: subprocess.Popen[bytes], feed: Callable[[Write], None] | None, timeout_s: float
) -> tuple[bytes, bytes]:
    """Stream input from `feed` to a process while collecting its output, and return (stdout, end of stderr).

    Unlike `Popen.communicate`, this does not hold the input in memory, and times out only on inactivity.
    """
    stdin = process.stdin
    stdout = process.stdout
    stderr = process.stderr
    assert stdin and stdout and stderr
    received = {stdout: bytearray(), stderr: bytearray()}
    open_pipes = [stdout, stderr]
    os.set_blocking(stdin.fileno(), False)

    def exchange(pending: memoryview) -> memoryview:
        """Wait until a pipe is ready, read and write what is possible, and return the input that is still unwritten."""
        readable, writable, _ = select.select(open_pipes, [stdin] if pending else [], [], timeout_s)
        if not (readable or writable):
            raise subprocess.TimeoutExpired(process.args, timeout_s)
        for pipe in readable:
            chunk = pipe.read(ERROR_BYTES_MAX)  # only the size of one read: all of stdout is kept
            received[pipe] += chunk
            if not chunk:
                open_pipes.remove(pipe)
        del received[stderr][:-ERROR_BYTES_MAX]  # keep only the end of the error output
        if not writable:
            return pending
        written_bytes = stdin.write(pending) or 0
        return pending[written_bytes:]

    def write(chunk: bytes) -> None:
        pending = memoryview(chunk)
        while pending:
            try:
                pending = exchange(pending)
            except BrokenPipeError:
                # `feed` may call this from within the API client, which would mistake an OSError for a failure of
                # its own connection.
                raise EOFError from None

    # Send the input and close stdin, then read the remaining output. A program that exits early is judged by its exit
    # status.
    with stdin, suppress(EOFError):
        if feed:
            feed(write)
    while open_pipes:
        exchange(memoryview(b""))
    return bytes(received[stdout]), bytes(received[stderr])


class Kubectl:
    """Runs kubectl against one namespace. Each `purpose` completes the error message "cannot …"."""

    def __init__(self, kubeconfig: Path, namespace: str) -> None:
        """Use the file's current context, and its namespace unless one is given. Raises `ActionFailed`."""
        self.argv = ["kubectl", f"--kubeconfig={kubeconfig}"]
        config = json.loads(self.run(f"read {kubeconfig}", "config", "view", "--minify", "--output=json"))
        self.server: str = config["clusters"][0]["cluster"]["server"]
        self.namespace: str = namespace or config["contexts"][0]["context"].get("namespace", "default")
        # Pin the context, because the user may switch contexts in another terminal during the migration.
        self.argv += [f"--context={config['current-context']}", f"--namespace={self.namespace}"]

    def run(self, purpose: str, *arguments: str, timeout_s: float = REQUEST_TIMEOUT_S) -> str:
        """Run a command and return its output."""
        return run_program([*self.argv, *arguments], purpose, timeout_s=timeout_s).decode(errors="replace")

    def send(self, purpose: str, documents: Iterable[Object], *arguments: str) -> bytes:
        """Run a command with the objects on standard input, and return its output. Do nothing if there are none."""
        text = "\n".join(map(json.dumps, documents)).encode()
        if not text:
            return b""
        return run_program([*self.argv, *arguments, "--filename=-"], purpose, lambda write: write(text))

    def get(self, *arguments: str) -> list[Object]:
        """Return the existing objects among those that `kubectl get` selects."""
        text = self.run("read Kubernetes' objects", "get", "--output=json", "--ignore-not-found", *arguments)
        response = json.loads(text) if text else {"items": []}
        return list(response.get("items", [response]))  # a single object is not wrapped in a list

    def apply(self, documents: Iterable[Object], *options: str) -> None:
        """Create or update objects on the server side: a client-side apply would copy secrets into an annotation."""
        server_side = ("--server-side", "--force-conflicts", "--validate=strict")
        self.send("apply the objects", documents, "apply", *server_side, *options)
