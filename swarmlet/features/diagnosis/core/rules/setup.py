"""Diagnosis rules for a task's configuration: its image, command, environment, files and permissions.

An error message names a cause only if the container engine wrote it, the service's definition confirms it, or the
program exited with it. The last applies only to messages that state their cause, and never to those about limits.
"""

import re
from collections.abc import Callable

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.cases import NODE_SOURCE, DiagnosticClue, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import normalize_line, quote
from swarmlet.features.diagnosis.core.phrases import VARIABLE
from swarmlet.features.diagnosis.core.rules.resources import read_disks
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule, score_measurement
from swarmlet.model.evidence import TerminationCause
from swarmlet.model.quantities import format_duration
from swarmlet.model.service.container import NET_RAW

EXIT_DELAY_S_MAX = 10.0
CLOCK_SKEW_THRESHOLD_S = 30.0
"""Tokens and signatures usually tolerate less skew than this."""
PULL_ADVICE = {
    r"pull policy is never": "load the image into Podman on every node, or remove `pull_policy: never`",
    r"policy\.json|image rejected|is blocked": "allow the image in this node's policy.json and registries.conf",
    r"its signature": "sign the image with a key of the stack's policy, and deploy again",
    r"disk of .* is full": "free some space on the node, or run 'swarmlet image prune'",
    r"nodes that hold it": "start the nodes that hold the image, or push it again",
    r"rate limit": "the registry limits pulls: wait, or run 'swarmlet image login'",
    r"unauthorized|denied|denies|credentials": "correct the name in `image`, or run 'swarmlet image login'",
    r"does not use TLS": "mark the registry as insecure in registries.conf on the nodes",
    r"x509|untrusted certificate": "put the registry's CA in /etc/containers/certs.d on the nodes",
    r"can't be reached|no such host|connection refused|time(d )?out|did not respond": (
        "check the registry's name in `image`, and that the nodes can reach it"
    ),
    r"Podman could not store it": "check Podman on this node, or build and push the image again if every node fails",
}
"""Advice by the message of a failed pull. The first match applies."""
NEEDS_RAW_SOCKETS = re.compile(
    r"(?i)\b(ar|f)?ping6?(:| eperm)|\b(traceroute|tcpdump|nmap|icmp|net_raw|sock_raw|af_packet|raw socket)"
)
"""Matches an error of ping (also arping, fping and ping6), or the name of another tool or feature with raw sockets."""


class EngineDamagedRule(TaskDiagnosisRule):
    """Diagnosis rule for a task that its node has failed to start through the node's own fault."""

    cause = RootCause.ENGINE_DAMAGED
    command = "swarmlet status"
    advice = "the node repairs what it can; if this lasts, check Podman on that host or reset its images"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task's node has measured a fault of its container engine."""
        status = case.task.status
        if status is None or not status.is_engine_damaged:
            return None
        summary = f"can't start, because Podman on {case.task.node} is damaged"
        return self.build_hypothesis(case, EvidenceStrength.CONFIRMED, summary, quote(status.message))


class BadImageRule(TaskDiagnosisRule):
    """Diagnosis rule for an image that cannot be pulled."""

    cause = RootCause.BAD_IMAGE
    command = "swarmlet restart {task}"
    advice = "correct the name and tag in `image`, or push the image and retry"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task did not start because its image is unavailable."""
        if case.run.end is None or not case.run.end.is_image_unavailable:
            return None
        # Other rules explain a pull that failed for lack of disk space or of a matching CPU architecture.
        is_disk_full = RootCause.DISK_FULL in case.clues and read_disks(case).is_exhausted
        if is_disk_full or RootCause.WRONG_ARCHITECTURE in case.clues:
            return None
        summary = f"can't pull its image {case.task.template.image}"
        message = case.reason.partition(": ")[2]  # drop the image's name, which could match a pattern by chance
        hypothesis = self.build_hypothesis(case, EvidenceStrength.MEASURED, summary)
        for pattern, advice in PULL_ADVICE.items():
            if re.search(pattern, message):
                return replace(hypothesis, advice=advice)
        return hypothesis


class MessageRule(TaskDiagnosisRule):
    """Diagnosis rule for an error message that a fact confirms."""

    command = "swarmlet inspect {service}"

    def __init__(
        self, cause: RootCause, summary: str, advice: str, *checks: Callable[[TaskUnderDiagnosis, DiagnosticClue], str]
    ) -> None:
        """Create a rule whose `checks` each return a fact that confirms the logged error, or "" if they find none.

        If no check confirms the error, the rule applies only when the node, and not the program, has reported it.
        """
        self.cause = cause
        self.summary = summary
        self.advice = advice
        self._checks = checks

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task's main error claims this cause, and a fact confirms it."""
        if (clue := case.clues.get(self.cause)) is None or not clue.is_dominant:
            return None
        fact_by_check = {}
        for check in self._checks:
            if fact := check(case, clue):
                fact_by_check[check] = fact
        needs_confirmation = clue.source != NODE_SOURCE  # unlike a program's output, the node's own report is reliable
        if needs_confirmation and not fact_by_check:
            return None
        # An exit right after the error is weak confirmation, so by itself it does not raise the score.
        is_confirmed_only_by_exit = fact_by_check.keys() == {_check_exit}
        score = clue.weight if is_confirmed_only_by_exit else score_measurement(clue)
        hypothesis = self.build_hypothesis(case, score, self.summary, *fact_by_check.values(), clue=clue)
        # An error matters by itself if the task fails or cannot write its data. Any other error is latent, which means
        # that it is reported only if a caller of the task fails.
        matters_by_itself = case.is_failing or self.cause is RootCause.READ_ONLY_PATH
        return replace(hypothesis, is_latent=not matters_by_itself)


def _check_exit(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Confirm an error if the program exited with a failure right after it, and healthy runs did not print it."""
    end = case.run.end
    if end is None or end.by is not TerminationCause.EXIT or end.signal or not end.exit_code:
        return ""
    if case.run.at - clue.at > EXIT_DELAY_S_MAX:
        return ""  # the program ran on after the error
    if normalize_line(clue.text) in (case.healthy_output or ()):
        return ""  # healthy runs print this line too
    return f"it exited with status {end.exit_code} right after that error"


def _check_variable(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Confirm a "variable is not set" error if the service sets none of the variables that the error names."""
    named_variables = VARIABLE.findall(clue.text)
    is_unset = named_variables and not set(named_variables).intersection(case.task.template.variables)
    return f"the service sets no value for {quote(named_variables[0])}" if is_unset else ""


def _check_secret(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Confirm an error about a missing secret file if the service does not mount a secret at that path."""
    mounted_paths = case.task.template.secrets
    names_mounted_secret = any(path in clue.text for path in mounted_paths)
    # An error that does not show the file's path may be about one of the mounted secrets.
    may_mean_mounted_secret = bool(mounted_paths) and "/run/secrets/" not in clue.text
    if names_mounted_secret or may_mean_mounted_secret:
        return ""
    # Crash records show a variable's value as `${NAME}`, so `_FILE}` is a path from a `*_FILE` variable.
    is_secret = "/run/secrets/" in clue.text or "_FILE}" in clue.text
    return f"the service's secrets: {', '.join(mounted_paths) or 'none'}" if is_secret else ""


def _check_config(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Confirm a configuration error if it names a config file that the service mounts."""
    for path in case.task.template.configs:
        if path in clue.text:
            return f"{path} is one of its configs"
    return ""


def _check_read_only(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Confirm a "read-only file system" error if it names a path that the service mounts read-only."""
    path = _find_read_only_path(case, clue)
    return f"{path} is mounted read-only" if path else ""


def _find_read_only_path(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Return the innermost read-only mount that an error names, or ""."""
    template = case.task.template
    paths = [path for path in (*template.read_only_paths, *template.configs, *template.secrets) if path in clue.text]
    return max(paths, key=len, default="")


class ReadOnlyPathRule(MessageRule):
    """Diagnosis rule for a write to a read-only path. Its advice depends on why the path is read-only."""

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task's main error is a write to a path that is mounted read-only."""
        if (hypothesis := super().examine(case)) is None:
            return None
        template = case.task.template
        path = _find_read_only_path(case, case.clues[self.cause])
        if path in template.read_only_directories:
            return replace(hypothesis, advice="write `:rw` on that mount, which makes it a volume")
        if path in (*template.configs, *template.secrets):
            advice = "a single mounted file is always read-only: mount its directory, or have the program write a copy"
            return replace(hypothesis, advice=advice)
        return hypothesis


class RawSocketsRule(TaskDiagnosisRule):
    """Diagnosis rule for the one capability that only Docker grants by default."""

    cause = RootCause.PERMISSION_DENIED
    command = "swarmlet policy allow {service} raw-sockets"
    advice = "add `cap_add: [NET_RAW]` and have an admin allow it; the service can then pose as other tasks"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a program that needs raw sockets is denied, and the task lacks them."""
        clue = case.clues.get(self.cause)
        if clue is None or NET_RAW in case.task.template.added_capabilities or not NEEDS_RAW_SOCKETS.search(clue.text):
            return None
        summary = "may not use raw sockets, which Docker allows by default"
        fact = "the service does not add NET_RAW"
        return self.build_hypothesis(case, score_measurement(clue), summary, fact, clue=clue)


# Each rule has a root cause, a summary, advice, and the checks that can confirm the logged error.
MESSAGE_RULES = (
    MessageRule(RootCause.MISSING_MOUNT, "mounts a host path that does not exist on its node",
        "create the path on that node, correct it under `volumes`, or send the file along under `configs`"),
    MessageRule(RootCause.LINKED_MOUNT, "mounts a host path that leads through a symbolic link",
        "allow and mount the link's target, or a directory that contains both the link and its target"),
    MessageRule(RootCause.WRONG_ARCHITECTURE, "has a program that was built for another CPU architecture",
        "build the image for the node's platform, or set `platform`", _check_exit),
    MessageRule(RootCause.INCOMPATIBLE_VERSION, "has code or data of an incompatible version",
        "pin the image and its libraries to matching versions; migrate data instead of deleting it", _check_exit),
    MessageRule(RootCause.MISSING_LIBRARY, "can't find a library or module",
        "install it in the image, and check its path and that no volume hides its folder", _check_exit),
    MessageRule(RootCause.MISSING_SECRET, "needs a secret that is not mounted",
        "list the secret under the service's `secrets`, with the `target` that the program reads", _check_secret),
    MessageRule(RootCause.MISSING_VARIABLE, "needs an environment variable that is not set",
        "set it under `environment` and deploy again", _check_variable),
    MessageRule(RootCause.WRONG_COMMAND, "has a command that its image can't run",
        "check `command` and `entrypoint`, a script's #! line and line endings, and a binary's CPU architecture",
        _check_exit),
    ReadOnlyPathRule(RootCause.READ_ONLY_PATH, "writes to a path that is read-only",
        "mount a volume or a `tmpfs` at that path, or remove `read_only` or `:ro`", _check_read_only),
    MessageRule(RootCause.PERMISSION_DENIED, "lacks a permission",
        "grant it; for a file, match its owner and mode to `user`; for a capability, use `cap_add`", _check_exit),
    MessageRule(RootCause.PORT_CONFLICT, "listens on a port that is already in use",
        "choose another port, or stop the other program; a pod shares its ports, and so does `network_mode: host`",
        _check_exit),
    MessageRule(RootCause.BAD_CREDENTIALS, "fails to log in",
        "use the same user and password for client and server; a database keeps its initial credentials in its volume",
        _check_exit),
    MessageRule(RootCause.CERTIFICATE_EXPIRED, "encounters an expired certificate",
        "renew the certificate; if it is valid, update the CA certificates in the image", _check_exit),
    MessageRule(RootCause.BAD_CONFIGURATION, "rejects its configuration",
        "correct the file at the place that the program names, and deploy again", _check_config, _check_exit),
)  # fmt: skip


class ClockSkewRule(TaskDiagnosisRule):
    """Diagnosis rule for clock skew. On a node whose clock is ahead, valid certificates and tokens look expired."""

    cause = RootCause.CLOCK_SKEW
    command = "swarmlet doctor"
    advice = "synchronise the clocks (timedatectl set-ntp true, or chrony)"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task reports a time mismatch on a node with clock skew."""
        ahead_s = case.host.clock_ahead_s
        clue = case.clues.get(self.cause)
        if clue is None and ahead_s > 0:
            clue = case.clues.get(RootCause.CERTIFICATE_EXPIRED)
        if clue is None or abs(ahead_s) < CLOCK_SKEW_THRESHOLD_S:
            return None
        hypothesis = self.build_hypothesis(case, score_measurement(clue), describe_clock_skew(ahead_s), clue=clue)
        return replace(hypothesis, origin=case.host.name)


def describe_clock_skew(ahead_s: float) -> str:
    """Describe how far a node's clock is ahead of or behind the others."""
    return f"has a clock that is {format_duration(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'} the others"
