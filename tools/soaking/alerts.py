"""Receive the cluster's alerts during a soak, and judge whether each was justified.

An alert is unwanted if no fault explains it, or if it repeats an unresolved incident. Deploys, scaling, rollbacks, a
killed container or data plane, and a single agent restart justify no alert.
"""

import time
from collections import Counter
from collections.abc import Iterable
from math import inf

from msgspec import Struct

from lab.cluster import Cluster
from lab.webhook import Webhook, WebhookRequest
from soaking.timeline import Timeline

LATE_S = 20.0
"""How long after a fault its alert may arrive, since the cluster may have had no leader to send it."""
OUTAGE_S = 40.0
"""The longest loss of quorum. The node that reported it may restart, and then sends no resolution."""
SILENCING = {"agent_frozen", "host_frozen", "power_lost", "cut_off", "cut_one_way", "packets_lost"}
BREAKING_TASKS = {"engine_hangs", "engine_gone", "disk_full"}
OF_NODE = {"node-lost": SILENCING, "disk-filling": {"disk_full"}}
"""The faults that explain an alert if they affect its subject."""
OF_ANY = {
    "clock-skew": {"clock_stepped"},  # two wrong clocks outvote a right one
    "quorum-at-risk": {*SILENCING, "disk_full"},
    "quorum-lost": {*SILENCING, "disk_full", "agent_killed", "agent_restarted"},
    "service-degraded": BREAKING_TASKS,
    "crash-loop": BREAKING_TASKS,
    "rollout-failed": BREAKING_TASKS,
    "job-failed": BREAKING_TASKS,
    "volume-failover": {*SILENCING, "agent_killed"},
    "volume-disk-full": {"disk_full"},
}
SEVERAL_PER_SUBJECT = ("rollout-failed", "disk-filling", "volume-disk-full")
"""The rules with an incident for each revision, kind of fault or disk."""


class FaultSpan(Struct):
    node: str
    fault: str
    began: float
    ended: float = inf


def explanation(rule: str, subject: str, at: float, spans: Iterable[FaultSpan]) -> str:
    """Return the faults that explain an alert, if any."""
    recent = [span for span in spans if span.began <= at <= span.ended + LATE_S]
    found = [
        injected
        for injected in recent
        if injected.fault in OF_ANY.get(rule, ())
        or (injected.node == subject and injected.fault in OF_NODE.get(rule, ()))
    ]
    cuts = [injected for injected in recent if injected.fault == "cut_one_way"]
    if rule == "node-lost" and not found and len({cut.node for cut in cuts}) > 1:
        found = cuts  # a node that neither of its peers can send to is lost, without a fault of its own
    return ", ".join(f"{injected.fault} on {injected.node}" for injected in found)


class AlertJudge:
    def __init__(self, lab: Cluster | None, timeline: Timeline) -> None:
        self._timeline, self._webhook = timeline, Webhook(lab, self.take)
        self._spans: list[FaultSpan] = []
        self._open_until: dict[tuple[str, str], float] = {}
        self._seen: set[str] = set()
        self._unwanted: list[str] = []

    def subscribe(self) -> None:
        self._webhook.subscribe(send_resolved=True)

    def fault_begins(self, node: str, fault: str) -> None:
        self._spans.append(FaultSpan(node, fault, time.monotonic()))

    def fault_ends(self, node: str) -> None:
        next(span for span in reversed(self._spans) if span.node == node).ended = time.monotonic()

    def finish(self) -> int:
        """Print the totals and return the number of unwanted alerts."""
        self._webhook.close()
        fired = Counter(post.body["rule"] for post in self._webhook.posts if post.body["status"] == "firing")
        tally = ", ".join(f"{count} {rule}" for rule, count in fired.most_common()) or "none"
        print(
            f"alerts of {len(self._spans)} faults: {tally}; {len(self._unwanted)} unwanted", *self._unwanted, sep="\n"
        )
        return len(self._unwanted)

    def take(self, posted: WebhookRequest) -> None:
        rule, subject, status = (posted.body[field] for field in ("rule", "subject", "status"))
        if rule == "deploy":
            return
        id_, why = posted.headers["Idempotency-Key"], explanation(rule, subject, posted.at, self._spans)
        # The faults may have held the delivery up, too.
        why = why or explanation(rule, subject, posted.at - (time.time() - posted.body["opened_at"]), self._spans)
        # A warning that becomes critical is a second incident.
        name = f"{subject} {posted.body.get('severity')}"
        key = rule, posted.body["incident"] if rule in SEVERAL_PER_SUBJECT else name
        is_open = posted.at < self._open_until.get(key, 0.0)
        if status == "resolved":
            objection = "told twice" if id_ in self._seen else ""
            self._open_until.pop(key, None)
        else:
            objection = "told twice" if id_ in self._seen or is_open else "" if why else "no fault explains it"
            self._open_until[key] = posted.at + OUTAGE_S if rule == "quorum-lost" else inf
        self._seen.add(id_)
        remark = f"UNWANTED: {objection}" if objection else why if status == "firing" else "over"
        line = f"ALERT {status} {rule}: {posted.body['summary']} [{remark}]"
        self._timeline.tell(line)
        if objection:
            self._unwanted.append(f"{posted.at - self._timeline.began:8.1f} s  {line}")
