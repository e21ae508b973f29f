"""Rules about what a task was given: its image, command, environment, files and rights."""

from msgspec.structs import replace

from swarmlet.model.evidence import EndedBy
from swarmlet.monitoring.diagnosis.cases import BY_PROBE, LOOP_RUN_S_MAX, Clue, Symptom, TaskCase, quoted
from swarmlet.monitoring.diagnosis.hypotheses import Grounds, Hypothesis, RootCause, span_in_words
from swarmlet.monitoring.diagnosis.phrases import VARIABLE
from swarmlet.monitoring.diagnosis.rules.rule import PhraseRule, TaskRule, score_of

INSPECT = "swarmlet service inspect {service}"
NOT_FOUND, EX_CONFIG = 127, 78
"""Exit statuses, by the conventions of shells and of sysexits.h."""
CLOCK_OFF_S = 30.0
"""Tokens and signatures usually allow for less."""


class BadImageRule(TaskRule):
    cause, command = RootCause.BAD_IMAGE, "swarmlet task retry {task}"
    advice = "correct the name and tag in `image`; or push the image, or log the node in to its registry, and retry"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        if case.symptom is not Symptom.NOT_STARTED or "can't be had" not in case.reason:
            return None
        if case.clues.keys() & {RootCause.WRONG_ARCHITECTURE, RootCause.DISK_FULL}:
            return None
        return self.offer(case, Grounds.MEASURED, f"can't get its image {case.task.template.image}")


class WrongArchitectureRule(PhraseRule):
    cause, command = RootCause.WRONG_ARCHITECTURE, INSPECT
    summary = "has a program that was built for another processor"
    advice = "build the image for the node's platform, or set `platform`; a script needs a first line like #!/bin/sh"

    def confirmation(self, case: TaskCase, clue: Clue) -> str:
        return f"{case.host.name} is {case.host.architecture}" if case.host.architecture else ""


class WrongCommandRule(PhraseRule):
    cause, command = RootCause.WRONG_COMMAND, INSPECT
    summary = "has a command that its image can't run"
    advice = "correct `command` or `entrypoint`: the program must be in the image and know the arguments"

    def confirmation(self, case: TaskCase, clue: Clue | None) -> str:
        is_missing = case.run.end is not None and case.run.end.exit_code == NOT_FOUND
        return f"exit status {NOT_FOUND} means that a program was not found" if is_missing else ""

    def examine(self, case: TaskCase) -> Hypothesis | None:
        if (clue := case.clues.get(self.cause)) is not None:
            return None if clue.source == BY_PROBE else super().examine(case)
        fact = self.confirmation(case, None)
        return self.offer(case, Grounds.CIRCUMSTANTIAL, self.summary, fact) if fact else None


class MissingLibraryRule(PhraseRule):
    cause = RootCause.MISSING_LIBRARY
    summary = "needs a library or module that its image lacks"
    advice = "install it in the image, and check that no volume hides its folder"


class MissingVariableRule(PhraseRule):
    cause, command = RootCause.MISSING_VARIABLE, INSPECT
    summary = "needs an environment variable that is not set"
    advice = "set it under `environment` and deploy again"

    def confirmation(self, case: TaskCase, clue: Clue) -> str:
        unset = [name for name in VARIABLE.findall(clue.text) if name not in case.task.template.variables]
        return f"the service gives {unset[0]} no value" if unset else ""


class MissingSecretRule(PhraseRule):
    cause, command = RootCause.MISSING_SECRET, INSPECT
    summary = "needs a secret that it does not get"
    advice = "list the secret under the service's `secrets`, with the `target` that the program reads"

    def confirmation(self, case: TaskCase, clue: Clue) -> str:
        mounted = case.task.template.secrets
        if "/run/secrets/" not in clue.text or any(path in clue.text for path in mounted):
            return ""
        return f"the service mounts only {', '.join(mounted)}" if mounted else "the service mounts no secret"


class LostVariableRule(TaskRule):
    """The same program worked before, was given something else, and now ends early without saying why."""

    cause, advice = RootCause.MISSING_VARIABLE, "undo that change, or adapt the program to it"
    prefix, change, what = "environment.", " removed", "has lost its variable"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        changes = case.revision.changes if case.revision else ()
        lost = [each.split()[0] for each in changes if each.startswith(self.prefix) and each.endswith(self.change)]
        is_another_program = any(each.startswith(("image", "command", "entrypoint")) for each in changes)
        if not lost or is_another_program or case.ended_by is not EndedBy.ITSELF or case.ran_s > LOOP_RUN_S_MAX:
            return None
        names = " and ".join(each.removeprefix(self.prefix) for each in lost)
        last = [f"its last line was: {quoted(line.text)}" for line in case.run.lines[-1:]]
        return self.offer(case, Grounds.SYMPTOM + 10, f"crashes, and {self.what} {names}", *last)


class LostSecretRule(LostVariableRule):
    cause = RootCause.MISSING_SECRET
    prefix, what = "files./run/secrets/", "has lost its secret"


class ChangedFileRule(LostVariableRule):
    cause = RootCause.BAD_CONFIGURATION
    prefix, change, what = "files.", " changed", "has a new version of"


class BadConfigurationRule(PhraseRule):
    cause = RootCause.BAD_CONFIGURATION
    summary = "rejects its configuration"
    advice = "correct the file at the place that the program names, and deploy again"

    def confirmation(self, case: TaskCase, clue: Clue) -> str:
        return next((f"{path} is one of its configs" for path in case.task.template.configs if path in clue.text), "")

    def examine(self, case: TaskCase) -> Hypothesis | None:
        if self.cause in case.clues or case.run.end is None or case.failed_probe or not case.run.end.is_failure:
            return super().examine(case)
        for line in case.run.lines[-1:]:
            clue = Clue(self.cause, line.text, "its last line was")
            if fact := self.confirmation(case, clue):
                return self.offer(case, Grounds.CIRCUMSTANTIAL, self.summary, fact, clue=clue)
        fact = f"exit status {EX_CONFIG} means an error in the configuration"
        is_said = case.run.end.exit_code == EX_CONFIG
        return self.offer(case, Grounds.CIRCUMSTANTIAL, self.summary, fact) if is_said else None


class BadCredentialsRule(PhraseRule):
    cause = RootCause.BAD_CREDENTIALS
    summary = "fails to log in"
    advice = "give client and server the same user and password; a database keeps the first ones in its volume"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        return super().examine(case) if case.fails else None  # a server prints the same about its clients


class PortClashRule(PhraseRule):
    cause, command = RootCause.PORT_CLASH, INSPECT
    summary = "listens on a port that is taken"
    advice = "choose another port, or stop the other program; a pod shares its ports, and so does `network_mode: host`"


class ReadOnlyPathRule(PhraseRule):
    cause, command, harms_serving = RootCause.READ_ONLY_PATH, INSPECT, True
    summary = "writes to a path that is read-only"
    advice = "mount a volume or a `tmpfs` at that path, or remove `read_only` or `:ro`"

    def confirmation(self, case: TaskCase, clue: Clue) -> str:
        paths = [path for path in case.task.template.read_only_paths if path in clue.text]
        return f"the service declares {max(paths, key=len)} read-only" if paths else ""


class PermissionDeniedRule(PhraseRule):
    cause, command = RootCause.PERMISSION_DENIED, INSPECT
    summary = "lacks a permission"
    advice = "make the file's owner and mode fit the service's `user`, or add the capability with `cap_add`"


class CertificateExpiredRule(PhraseRule):
    cause, harms_serving = RootCause.CERTIFICATE_EXPIRED, True
    summary = "meets a certificate that has expired"
    advice = "renew the certificate; if it is valid, update the CA certificates in the image"


class ClockOffRule(PhraseRule):
    """To a node whose clock is ahead, valid certificates and tokens look expired."""

    cause, command, harms_serving = RootCause.CLOCK_OFF, "swarmlet doctor", True
    summary = "disagrees with another party about the time"
    advice = "synchronise the clocks (timedatectl set-ntp true, or chrony)"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        ahead_s = case.host.clock_ahead_s
        if abs(ahead_s) < CLOCK_OFF_S:
            return super().examine(case)
        clue = case.clues.get(self.cause) or (case.clues.get(RootCause.CERTIFICATE_EXPIRED) if ahead_s > 0 else None)
        if clue is None and not case.fails:
            return None
        last = [f"its last line was: {quoted(line.text)}" for line in case.run.lines[-1:] if clue is None]
        found = self.offer(case, score_of(clue, is_confirmed=True), clock_in_words(ahead_s), *last, clue=clue)
        return replace(found, lies_in=case.host.name)


def clock_in_words(ahead_s: float) -> str:
    return f"has a clock that is {span_in_words(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'} the others"
