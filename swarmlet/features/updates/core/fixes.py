"""Compares the vulnerability scans of an image and its successor."""

from collections.abc import Iterator

from swarmlet.features.updates.core.candidates import Change
from swarmlet.model.scans import ImageScan, ScanStatus
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.policies.vulnerabilities import assess_image

COMPLETE_STATUSES = (ScanStatus.CLEAN, ScanStatus.VULNERABLE)


def list_fixes(state: ClusterState, change: Change, now: float) -> list[str] | None:
    """Return the vulnerabilities that a change removes, the most severe first, or None if that is unknown."""
    old = assess_image(state, change.old_name, now)
    if old.status is ScanStatus.CLEAN:
        return []
    # An incomplete scan of the new image would make everything look fixed.
    new = assess_image(state, change.new_name, now)
    if old.scan is None or new.scan is None or not {old.status, new.status} <= set(COMPLETE_STATUSES):
        return None

    remaining_names = set[str]()
    for names in _list_vulnerabilities(new.scan):
        remaining_names.update(names)
    fixes = []
    for names in _list_vulnerabilities(old.scan):
        if remaining_names.isdisjoint(names):
            fixes.append(next((name for name in names if name.startswith("CVE-")), names[0]))
    return list(dict.fromkeys(fixes))


def _list_vulnerabilities(scan: ImageScan) -> Iterator[list[str]]:
    """Yield the id and the aliases of each vulnerability."""
    for group in scan.groups:
        for entry in group.vulnerabilities.split():
            yield entry.split("/")
