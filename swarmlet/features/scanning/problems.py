"""The scanner's problems, as any node reports them."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.scanning import planning
from swarmlet.workloads.admission.policies import vulnerabilities


def list_scanner_problems(snapshot: ClusterSnapshot) -> list[str]:
    """Return the scanner's problems for `swarmlet status`.

    A missing vulnerability database is not reported, because many clusters run without one.
    """
    shortage = find_shortage(snapshot)
    version_problem = vulnerabilities.get_scanner_state(snapshot.state).version_problem
    problems = []
    if shortage:
        problems.append(f"vulnerability scans are waiting: {shortage}")
    if version_problem:
        problems.append(version_problem)
    return problems


def find_shortage(snapshot: ClusterSnapshot) -> str:
    """Describe the memory or disk space that the voters lack for a scan, but only while a scan is due.

    Voters measure their resources only when work is due, so at other times the recorded shortage may be outdated.
    """
    if not (shortage := planning.describe_shortage(snapshot.state, snapshot.observed)):
        return ""
    step = planning.plan_next_step(snapshot.state, planning.list_architectures(snapshot.observed), snapshot.now)
    return shortage if step is not None and step.due_at <= snapshot.now else ""
