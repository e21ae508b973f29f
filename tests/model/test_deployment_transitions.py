"""The table of a deployment's transitions is enforced, complete, and the source of the diagram in the docs."""

from pathlib import Path

import pytest

from swarmlet.model.deployments import TRANSITIONS, Deployment, DeploymentStatus, IllegalTransition
from swarmlet.model.ids import StackName

PAGE = Path(__file__).parents[2] / "docs/internals/design/deployments.md"
ABORTED = (DeploymentStatus.CANCELLED, DeploymentStatus.SUPERSEDED)


def draw_diagram() -> str:
    """Return the table as a Mermaid block, without the ways out that nearly every status has."""
    lines = ["```mermaid", "flowchart TD"]
    for status in DeploymentStatus:
        if status not in ABORTED:
            lines.append(f"    {status.name}{f'([{status}])' if status.is_outcome else f'[{status}]'}")
    for status, successors in TRANSITIONS.items():
        names = [successor.name for successor in successors if successor not in (*ABORTED, status)]
        lines.append(f"    {status.name} --> {' & '.join(names)}")
    return "\n".join([*lines, "```"])


@pytest.mark.parametrize("status", DeploymentStatus)
def test_only_the_steps_of_the_table_can_be_taken(status: DeploymentStatus) -> None:
    deployment = Deployment(stack=StackName("web"), number=1, created_at=0, status=status)
    allowed = {status, *TRANSITIONS.get(status, ())}

    for successor in allowed:
        assert deployment.with_status(successor, 1.0).status is successor
    for successor in set(DeploymentStatus) - allowed:
        with pytest.raises(IllegalTransition):
            deployment.with_status(successor, 1.0)


def test_every_status_is_reached_and_only_outcomes_are_final() -> None:
    reached = {DeploymentStatus.BUILDING}
    for _ in DeploymentStatus:
        reached |= {successor for status in reached for successor in TRANSITIONS.get(status, ())}

    assert reached == set(DeploymentStatus)
    assert all(status.is_outcome for status in reached - TRANSITIONS.keys())


def test_the_diagram_in_the_docs_is_that_of_the_table() -> None:
    assert draw_diagram() in PAGE.read_text(), f"put this into {PAGE.name}:\n{draw_diagram()}"
