"""A compact summary of a service's security policy, stored with each revision for later comparison.

- It holds only what a viewer of the service's stack may read.
- An exception is listed until it expires. Renewing it does not change the summary.
- Short digests stand in for keys and the tail of long lists.
"""

from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256

from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.policies.enforcement import effective_policy

PART_CHARS_MAX = 200
"""The length at which a list in a summary is cut. Summaries must be small, since each healthy revision stores one."""


def summarize_policy(state: ClusterState, service: Service, now: float) -> dict[str, str]:
    """Summarize the service's effective policy. Summaries are stored, so their wording must not change."""
    policy = effective_policy(state, service.stack)

    signers = []
    for signer in policy.signers:
        fingerprint = _short_hash(signer.public_key + (signer.images or ""))
        signers.append(f"{signer.name}#{fingerprint}")

    excepted_rules = []
    for exception in policy.exceptions:
        if exception.service in ("", service.spec.name) and now < exception.ends_at:
            excepted_rules.append(exception.rule)

    parts = {
        "level": str(policy.level),
        "registries": _format_list(policy.registries or ()),
        "required": _format_list(policy.required or ()),
        "signers": _format_list(signers),
        "host paths": _format_list(policy.host_paths),
        "exceptions": _format_list(excepted_rules),
    }
    return {part: text for part, text in parts.items() if text}


def diff_policy_summaries(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[str]:
    """Yield an "old -> new" line for each part that differs between two policy summaries."""
    for part in sorted({*before, *after}):
        if before.get(part) != after.get(part):
            yield f"{part} {before.get(part, 'none')} -> {after.get(part, 'none')}"


def _format_list(entries: Iterable[str]) -> str:
    """Join sorted entries. A long list is cut and gets a hash, so that a change in the cut part is still noticed."""
    text = ", ".join(sorted(set(entries)))
    return text if len(text) <= PART_CHARS_MAX else f"{text[:PART_CHARS_MAX]}…#{_short_hash(text)}"


def _short_hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:6]
