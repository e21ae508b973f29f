"""The base class of task diagnosis rules. No rule may name a cause because of a task's words alone."""

from abc import ABC, abstractmethod

from swarmlet.features.diagnosis.core.cases import DiagnosticClue, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import quote


class TaskDiagnosisRule(ABC):
    """Base class of the rules that diagnose one root cause in a task."""

    cause: RootCause
    advice: str
    command = ""
    """The suggested command, with `{service}` and `{task}` placeholders. Defaults to showing the task's output."""

    @abstractmethod
    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the rule's root cause fits the task, otherwise None."""

    def build_hypothesis(
        self, case: TaskUnderDiagnosis, score: int, summary: str, *evidence: str, clue: DiagnosticClue | None = None
    ) -> Hypothesis:
        """Build a hypothesis with this rule's cause, advice and command. Empty evidence lines are omitted."""
        lines = tuple(filter(None, (str(clue or ""), *evidence)))
        command = self.command.format(service=case.service.id, task=case.task.id) or case.logs_command
        return Hypothesis(self.cause, score, summary, lines, self.advice, command, quote(clue.text) if clue else "")


def score_measurement(clue: DiagnosticClue | None) -> int:
    """Return the score of a measured fault, which is higher if a logged error (`clue`) links it to the failure."""
    if clue is None:
        return EvidenceStrength.CIRCUMSTANTIAL
    # The measurement raises the clue from LOGGED to CONFIRMED. A weaker clue keeps its distance below that level.
    return min(clue.weight + EvidenceStrength.CONFIRMED - EvidenceStrength.LOGGED, EvidenceStrength.CONFIRMED)
