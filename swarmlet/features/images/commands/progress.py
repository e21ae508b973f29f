"""Progress of image transfers on standard error: a bar per layer on a terminal, otherwise a line per finished layer."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.output import heartbeat, is_machine_readable
from swarmlet.features.images.client.protocol import Progress, ignore_progress
from swarmlet.model.quantities import format_size


@contextmanager
def show_layer_progress() -> Iterator[Progress]:
    """Yield the progress callback for a push, a save or a load."""
    if is_machine_readable() or not sys.stderr.isatty():
        with heartbeat("transferring"):
            yield ignore_progress if is_machine_readable() else _print_finished_layer
        return
    from rich import progress
    from rich.console import Console

    columns = (progress.TextColumn("{task.description}", markup=False), progress.BarColumn(), progress.DownloadColumn())
    rows: dict[str, progress.TaskID] = {}
    lock = threading.Lock()
    bars = progress.Progress(progress.SpinnerColumn(), *columns, console=Console(stderr=True), redirect_stdout=False)
    with HEARTBEAT.muted(), bars:

        def update(layer: str, step: str, done_bytes: int, total_bytes: int) -> None:
            with lock:
                if layer not in rows:
                    rows[layer] = bars.add_task("")
            description = f"{shorten_digest(layer)} {step:11}"
            bars.update(rows[layer], description=description, completed=done_bytes, total=total_bytes)

        waiting = bars.add_task("transferring", total=None)  # an animated row, for times when no layer progresses
        yield update
        bars.remove_task(waiting)


def shorten_digest(digest: str) -> str:
    """Return the first 12 digits of a digest. Any other label of a transfer stays as it is."""
    return digest.removeprefix("sha256:")[:12] if digest.startswith("sha256:") else digest


def _print_finished_layer(layer: str, step: str, done_bytes: int, total_bytes: int) -> None:
    """Report progress without a terminal: update the periodic status line, and print each finished layer."""
    HEARTBEAT.status = f"{shorten_digest(layer)} {step} {format_size(done_bytes)} of {format_size(total_bytes)}"
    if step in ("sent", "saved"):
        sys.stderr.write(f"{shorten_digest(layer)} {step} {format_size(total_bytes)}\n")
