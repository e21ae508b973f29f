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
    stdin = process.stdin
    stdout = process.stdout
    stderr = process.stderr
    assert stdin and stdout and stderr
    received = {stdout: bytearray(), stderr: bytearray()}
    unfinished = [stdout, stderr]
    os.set_blocking(stdin.fileno(), False)

    def exchange(pending: memoryview) -> memoryview:
        readable, writable, _ = select.select(unfinished, [stdin] if pending else [], [], timeout_s)
        if not (readable or writable):
            raise subprocess.TimeoutExpired(process.args, timeout_s)
        for pipe in readable:
            received[pipe] += (chunk := pipe.read(ERROR_BYTES_MAX))
            if not chunk:
                unfinished.remove(pipe)
        del received[stderr][:-ERROR_BYTES_MAX]
        return pending[stdin.write(pending) or 0 :] if writable else pending

    def write(chunk: bytes) -> None:
        pending = memoryview(chunk)
        while pending:
            try:
                pending = exchange(pending)
            except BrokenPipeError:
                raise EOFError from None  # the API client would take an OSError for a failure of its connection

    with stdin, suppress(EOFError):
        if feed:
            feed(write)
    while unfinished:
        exchange(memoryview(b""))
    return bytes(received[stdout]), bytes(received[stderr])


class Kubectl:
    """A namespace of a Kubernetes cluster."""

    def __init__(self, kubeconfig: Path, namespace: str) -> None:
        """Use the file's current context, and its namespace unless one is given. Raises `ActionFailed`."""
        self.argv = ["kubectl", f"--kubeconfig={kubeconfig}"]
        config = json.loads(self.run(f"read {kubeconfig}", "config", "view", "--minify", "--output=json"))
        self.server: str = config["clusters"][0]["cluster"]["server"]
        self.namespace: str = namespace or config["contexts"][0]["context"].get("namespace", "default")
        # The user may switch contexts in another terminal meanwhile.
        self.argv += [f"--context={config['current-context']}", f"--namespace={self.namespace}"]

    def run(self, purpose: str, *arguments: str, timeout_s: float = REQUEST_TIMEOUT_S) -> str:
        """Run a command and return its output."""
        return run_program([*self.argv, *arguments], purpose, None, timeout_s).decode(errors="replace")

    def send(self, purpose: str, documents: Iterable[Object], *arguments: str) -> bytes:
        """Run a command on some objects, if there are any."""
        text = "\n".join(map(json.dumps, documents)).encode()
        return text and run_program([*self.argv, *arguments, "--filename=-"], purpose, lambda write: write(text))

    def get(self, *arguments: str) -> list[Object]:
        """Return the existing objects among those that `kubectl get` selects."""
        text = self.run("read Kubernetes' objects", "get", "--output=json", "--ignore-not-found", *arguments)
        found = json.loads(text) if text else {"items": []}
        return list(found.get("items", [found]))

    def apply(self, documents: Iterable[Object], *options: str) -> None:
        """Create or update objects. A client-side apply would repeat each secret in an annotation."""
        server_side = ("--server-side", "--force-conflicts", "--validate=strict")
        self.send("apply the objects", documents, "apply", *server_side, *options)
