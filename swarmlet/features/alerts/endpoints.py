"""Endpoints for alerts, receivers and silences."""

from swarmlet.api.endpoint import DryRun, Endpoint, in_any_stack, in_cluster
from swarmlet.api.queries import Flag, Query
from swarmlet.features.alerts.schema import IncidentView, ReceiverRequest, ReceiverView, SilenceRequest, SilenceView
from swarmlet.model.access import Permission


class AlertsQuery(Query):
    """The query parameter that includes inhibited and resolved incidents."""

    all: Flag = False


LIST_ALERTS = Endpoint("GET /v1/alerts", in_any_stack(Permission.READ), query=AlertsQuery, reply=list[IncidentView])
LIST_RECEIVERS = Endpoint("GET /v1/receivers", in_cluster(Permission.READ), reply=list[ReceiverView])
SET_RECEIVER = Endpoint(
    "PUT /v1/receivers/{receiver}", in_cluster(Permission.ADMINISTER), body=ReceiverRequest, dry_run=DryRun.PLAN
)
REMOVE_RECEIVER = Endpoint(
    "DELETE /v1/receivers/{receiver}", in_cluster(Permission.ADMINISTER), dry_run=DryRun.PLAN, destroys=True
)
TEST_RECEIVER = Endpoint("POST /v1/receivers/{receiver}/test", in_cluster(Permission.OPERATE), timeout_s=30)
LIST_SILENCES = Endpoint("GET /v1/silences", in_cluster(Permission.READ), reply=list[SilenceView])
ADD_SILENCE = Endpoint(
    "POST /v1/silences",
    in_cluster(Permission.OPERATE),
    body=SilenceRequest,
    reply=SilenceView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet alert silence ls",
)
REMOVE_SILENCE = Endpoint(
    "DELETE /v1/silences/{silence}", in_cluster(Permission.OPERATE), dry_run=DryRun.PLAN, destroys=True
)
