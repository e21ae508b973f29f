"""Endpoints for stacks, services, tasks and jobs. Services and jobs are named `STACK.NAME`; tasks and runs by id."""

from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_stack
from swarmlet.api.queries import Flag, Query, StackQuery, UnixTime, WholeNumber
from swarmlet.api.schema import JSON_LINES
from swarmlet.api.schema.services import (
    JobDetailView,
    JobRunDetailView,
    JobRunReply,
    JobRunRequest,
    JobRunView,
    JobView,
    LogLineView,
    NetworkMember,
    PlacementExplanation,
    RevisionView,
    RolloutRequest,
    ScaleRequest,
    ScalingView,
    ServiceConfigView,
)
from swarmlet.api.schema.stacks import (
    SelectionReply,
    ServiceSelection,
    StackRemovalReply,
    StackView,
    UndeployedVariables,
    VariablesChange,
    VariablesReply,
    VariableView,
)
from swarmlet.features.stacks.schema.one_off import OneOffRequest, OneOffView
from swarmlet.model.access import Permission


class LogsQuery(Query):
    """The query parameters that select and follow log lines."""

    tail: WholeNumber | None = None
    since: UnixTime = 0.0
    follow: Flag = False
    gaps: Flag = False


class ConfigQuery(Query):
    """The query parameter that decides which of a service's values are shown."""

    mask: Flag = False
    """Also hide every value that came from a variable or an env file, as the CLI and the dashboard do."""


class OutputQuery(Query):
    """The query parameters that select and follow a container's output."""

    tail: WholeNumber | None = None
    since: UnixTime = 0.0
    follow: Flag = False


class StackRemovalQuery(Query):
    """The extent of a stack's removal."""

    volumes: Flag = False
    """Also delete its volumes, except external and shared ones. The response waits until its tasks are told to stop."""


GET_STACK = Endpoint("GET /v1/stacks/{stack}", in_stack(Permission.READ), reply=StackView)
REMOVE_STACK = Endpoint(
    "DELETE /v1/stacks/{stack}",
    in_stack(Permission.DEPLOY),
    query=StackRemovalQuery,
    reply=StackRemovalReply,
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet ls",
)
LIST_VARIABLES = Endpoint("GET /v1/stacks/{stack}/env", in_stack(Permission.READ), reply=list[VariableView])
REVEAL_VARIABLES = Endpoint("GET /v1/stacks/{stack}/env/values", in_stack(Permission.DEPLOY), reply=list[VariableView])
LIST_UNDEPLOYED_VARIABLES = Endpoint(
    "GET /v1/stacks/{stack}/env/changes", in_stack(Permission.READ), reply=UndeployedVariables
)
CHANGE_VARIABLES = Endpoint(
    "PATCH /v1/stacks/{stack}/env",
    in_stack(Permission.DEPLOY),
    body=VariablesChange,
    reply=VariablesReply,
    dry_run=DryRun.PLAN,
    destroys=True,
)
STOP_STACK = Endpoint(
    "POST /v1/stacks/{stack}/stop",
    in_stack(Permission.DEPLOY),
    body=ServiceSelection,
    reply=SelectionReply,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet service ls",
)
START_STACK = Endpoint(
    "POST /v1/stacks/{stack}/start",
    in_stack(Permission.DEPLOY),
    body=ServiceSelection,
    reply=SelectionReply,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet service ls",
)
RESTART_STACK = Endpoint(
    "POST /v1/stacks/{stack}/restart",
    in_stack(Permission.DEPLOY),
    body=ServiceSelection,
    reply=SelectionReply,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet service ls",
)

GET_SERVICE_CONFIG = Endpoint(
    "GET /v1/services/{service}/config", in_stack(Permission.READ), query=ConfigQuery, reply=ServiceConfigView
)
SCALE_SERVICE = Endpoint(
    "PATCH /v1/services/{service}", in_stack(Permission.DEPLOY), body=ScaleRequest, dry_run=DryRun.PLAN
)
RESTART_SERVICE = Endpoint(
    "POST /v1/services/{service}/restart",
    in_stack(Permission.DEPLOY),
    destroys=True,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet explain {service}",
)
LIST_SERVICE_REVISIONS = Endpoint(
    "GET /v1/services/{service}/history", in_stack(Permission.READ), reply=list[RevisionView]
)
CONTROL_ROLLOUT = Endpoint(
    "POST /v1/services/{service}/rollout",
    in_stack(Permission.DEPLOY),
    body=RolloutRequest,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet explain {service}",
)

RETRY_TASK = Endpoint("POST /v1/tasks/{task}/retry", in_stack(Permission.DEPLOY), dry_run=DryRun.PLAN)
STREAM_LOGS = Endpoint(
    "GET /v1/tasks/{task}/logs",
    in_stack(Permission.READ),
    query=LogsQuery,
    reply=LogLineView,
    timeout_s=60,
    produces=(JSON_LINES,),
)
"""Serves one task's part of the stack's log stream, with an object for each line."""
STREAM_OUTPUT = Endpoint(
    "GET /v1/tasks/{task}/output",
    in_stack(Permission.EXEC),
    query=OutputQuery,
    reply=LogLineView,
    timeout_s=60,
    produces=(JSON_LINES,),
)
"""Is not redacted, so it needs the permission with which a user could read the task's secrets anyway."""

LIST_JOBS = filtered_listing("/v1/jobs", JobView, lambda job: job.stack, StackQuery)
GET_JOB = Endpoint("GET /v1/jobs/{job}", in_stack(Permission.READ), reply=JobDetailView)
LIST_JOB_RUNS = Endpoint("GET /v1/jobs/{job}/runs", in_stack(Permission.READ), reply=list[JobRunView])
RUN_JOB = Endpoint(
    "POST /v1/jobs/{job}/runs", in_stack(Permission.DEPLOY), body=JobRunRequest, reply=JobRunReply, dry_run=DryRun.PLAN
)
"""The request's `token` makes it safe to repeat."""
GET_JOB_RUN = Endpoint("GET /v1/runs/{run}", in_stack(Permission.READ), reply=JobRunDetailView)
CANCEL_JOB_RUN = Endpoint(
    "POST /v1/runs/{run}/cancel",
    in_stack(Permission.DEPLOY),
    dry_run=DryRun.PLAN,
    destroys=True,
    shown_by="swarmlet job inspect {run}",
)

START_ONE_OFF = Endpoint(
    "PUT /v1/services/{service}/one-offs/{name}",
    in_stack(Permission.EXEC, Permission.DEPLOY),
    body=OneOffRequest,
    dry_run=DryRun.PLAN,
)
"""Choose a random name: repeating it starts nothing."""
GET_ONE_OFF = Endpoint("GET /v1/services/{service}/one-offs/{name}", in_stack(Permission.READ), reply=OneOffView)
REMOVE_ONE_OFF = Endpoint(
    "DELETE /v1/services/{service}/one-offs/{name}", in_stack(Permission.EXEC), dry_run=DryRun.PLAN
)

EXPLAIN_TASK = Endpoint("GET /v1/explain/tasks/{task}", in_stack(Permission.READ), reply=PlacementExplanation)
EXPLAIN_SERVICE = Endpoint("GET /v1/explain/services/{service}", in_stack(Permission.READ), reply=PlacementExplanation)
EXPLAIN_SCALING = Endpoint("GET /v1/services/{service}/scaling", in_stack(Permission.READ), reply=ScalingView)

LIST_NETWORKS = filtered_listing("/v1/networks", NetworkMember, lambda member: member.service)
