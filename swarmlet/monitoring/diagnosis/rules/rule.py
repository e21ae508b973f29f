"""What a rule about a task is. Most rules recognise a program's words and look for a fact that confirms them."""

from abc import ABC, abstractmethod
from typing import ClassVar

from msgspec.structs import replace

from swarmlet.monitoring.diagnosis.cases import Clue, TaskCase
from swarmlet.monitoring.diagnosis.hypotheses import Grounds, Hypothesis, RootCause


class TaskRule(ABC):
    cause: ClassVar[RootCause]
    advice: ClassVar[str]
    command: ClassVar[str] = ""
    """With `{service}` and `{task}`. Empty: the command that shows what the task printed."""

    @abstractmethod
    def examine(self, case: TaskCase) -> Hypothesis | None: ...

    def offer(self, case: TaskCase, score: int, summary: str, *evidence: str, clue: Clue | None = None) -> Hypothesis:
        """Empty lines of evidence are left out."""
        lines = tuple(filter(None, (str(clue or ""), *evidence)))
        command = self.command.format(service=case.service.id, task=case.task.id) or case.logs_command
        return Hypothesis(self.cause, score, summary, lines, self.advice, command, clue.quote if clue else "")


class PhraseRule(TaskRule):
    summary: ClassVar[str]
    harms_serving: ClassVar[bool] = False
    """The words alone make a finding even of a task that serves, if it prints little else."""

    def confirmation(self, case: TaskCase, clue: Clue) -> str:
        """A fact that agrees with the clue; empty where none does."""
        return ""

    def examine(self, case: TaskCase) -> Hypothesis | None:
        if (clue := case.clues.get(self.cause)) is None:
            return None
        fact = self.confirmation(case, clue)
        found = self.offer(case, score_of(clue, is_confirmed=bool(fact)), self.summary, fact, clue=clue)
        return replace(found, is_latent=not (case.fails or (self.harms_serving and clue.is_dominant)))


def score_of(clue: Clue | None, *, is_confirmed: bool) -> int:
    """Of a clue, of a fact, or of both."""
    if clue is None:
        return Grounds.CIRCUMSTANTIAL
    return min(clue.weight + (Grounds.CONFIRMED - Grounds.SAID) * is_confirmed, Grounds.CONFIRMED)
