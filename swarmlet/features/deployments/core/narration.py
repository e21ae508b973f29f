"""Turn the steps of a deployment's services into lines for its log. It decides nothing."""

from collections.abc import Iterator, Sequence

from swarmlet.api.schema.services import ServiceState, ServiceView, TaskStep
from swarmlet.model.quantities import format_size

PULL_LINES_MAX = 10
"""A slow pull gets a line in the log for each tenth of it."""
PROBLEM_DELAY_S = 3.0
"""Problems are normal while tasks start (nothing listens yet), so they are logged only after this time."""


class Narrator:
    """One leader's memory of what it has logged for one deployment. Times are monotonic."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._described_steps: set[tuple[str, str]] = set()
        """The (service id, step) pairs that have been logged."""
        self._described_problems: set[tuple[str, str]] = set()
        """The (service id, status) pairs for which a problem has been logged."""

    def describe_news(self, views: Sequence[ServiceView], now: float) -> Iterator[str]:
        """Yield a line for each step that a service has reached for the first time, and for its new problems."""
        for view in views:
            step = _name_step(view)
            if step and (view.id, step) not in self._described_steps:
                self._described_steps.add((view.id, step))
                yield f"{view.name}: {step}"
            if view.pull is not None and view.pull.total_bytes:
                part = f"part {PULL_LINES_MAX * view.pull.done_bytes // view.pull.total_bytes} of its pull"
                if (view.id, part) not in self._described_steps:
                    self._described_steps.add((view.id, part))
                    amount = f"{format_size(view.pull.done_bytes)} of {format_size(view.pull.total_bytes)}"
                    yield f"{view.name}: pulling [{amount}]"
            # The text of a problem changes with every restart, so a service gets one for each status.
            is_due = view.problem and now - self._began_at >= PROBLEM_DELAY_S
            if is_due and (view.id, view.status) not in self._described_problems:
                self._described_problems.add((view.id, view.status))
                yield f"{view.name}: {view.problem}"


def _name_step(view: ServiceView) -> str:
    """Return the word for what a service is doing: the step of its slowest task, or "" between two steps."""
    if view.state is not ServiceState.PROGRESSING:
        return view.status
    if view.steps:
        return next(iter(view.steps))  # the steps are in the order in which a task passes them
    return TaskStep.PULLING if view.pull is not None else ""
