"""Describe risks for API responses."""

from swarmlet.api.schema.stacks import RiskView
from swarmlet.model.deployments import Deployment


def build_risk_views(deployment: Deployment) -> list[RiskView]:
    """Build the API representations of a deployment's risks."""
    approvers = {approval.risk: approval.author for approval in deployment.approvals}
    views = []
    for risk in deployment.risks:
        text = f"{risk.measurement} {risk.text}".lstrip()
        views.append(RiskView.from_sources(risk, text=text, approved_by=approvers.get(risk.id, "")))
    return views
