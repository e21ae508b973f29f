"""Services, their tasks, and jobs. A service or a job is named `STACK.NAME`; a task or a run by its id."""

import secrets
from collections.abc import Sequence

from swarmlet.api.client.calls import (
    Call,
    Calls,
    CallStream,
    ModeT,
    call,
    change,
    get,
    items,
    json_lines,
    path_to,
    stream,
    wall_time,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.one_off import OneOffRequest, OneOffView

LOG_SILENCE_S_MAX = 60.0
"""Of a log that is not followed: a longer silence is a dead connection."""


class ServicesApi(Calls[ModeT]):
    @call
    def list(self, stack: str | None = None) -> Call[Sequence[schema.ServiceView]]:
        return items(path_to("services"), schema.ServiceView, stack=stack)

    @call
    def get(self, service: str) -> Call[schema.ServiceView]:
        return get(path_to("services", service), schema.ServiceView)

    @call
    def start_one_off(self, service: str, name: str, wanted: OneOffRequest) -> Call[WriteReply]:
        """Run a command once in a new task of the service. Choose a random `name`: repeating it starts nothing."""
        return change("PUT", path_to("services", service, "one-offs", name), WriteReply, wanted)

    @call
    def get_one_off(self, service: str, name: str) -> Call[OneOffView]:
        """Return a one-off command's state, task and exit code."""
        return get(path_to("services", service, "one-offs", name), OneOffView)

    @call
    def remove_one_off(self, service: str, name: str) -> Call[WriteReply]:
        """Stop a one-off command if it still runs, and delete its task and output."""
        return change("DELETE", path_to("services", service, "one-offs", name), WriteReply)

    @call
    def declared(self, service: str) -> Call[schema.DeclaredService]:
        return get(path_to("services", service, "declared"), schema.DeclaredService)

    @call
    def history(self, service: str) -> Call[Sequence[schema.RevisionView]]:
        return items(path_to("services", service, "history"), schema.RevisionView)

    @call
    def scaling(self, service: str) -> Call[schema.ScalingView]:
        """Why it has this number of tasks."""
        return get(path_to("services", service, "scaling"), schema.ScalingView)

    @call
    def explain(self, service: str) -> Call[schema.PlacementExplanation]:
        """Where one more task would go, and why."""
        return get(path_to("explain", "services", service), schema.PlacementExplanation)

    @call
    def networks(self) -> Call[Sequence[schema.NetworkMember]]:
        return items(path_to("networks"), schema.NetworkMember)

    @call
    def scale(self, service: str, replicas: int) -> Call[WriteReply]:
        return change("PATCH", path_to("services", service), WriteReply, schema.ScaleRequest(replicas=replicas))

    @call
    def restart(self, service: str, *, rolling: bool = False) -> Call[WriteReply]:
        wanted = schema.RestartRequest(rolling=True) if rolling else None
        shown_by = f"swarmlet service rollout status {service}"
        return change("POST", path_to("services", service, "restart"), WriteReply, wanted, shown_by=shown_by)

    @call
    def rollback(self, service: str, to: int | None = None) -> Call[WriteReply]:
        """`to`: a revision's number; None is the last healthy one."""
        wanted, shown_by = schema.RollbackRequest(to=to), f"swarmlet service history {service}"
        return change("POST", path_to("services", service, "rollback"), WriteReply, wanted, shown_by=shown_by)

    @call
    def rollout(self, service: str, action: schema.RolloutAction) -> Call[WriteReply]:
        """Pause, resume or abort its rollout."""
        wanted, shown_by = schema.RolloutRequest(action=action), f"swarmlet service rollout status {service}"
        return change("POST", path_to("services", service, "rollout"), WriteReply, wanted, shown_by=shown_by)


class TasksApi(Calls[ModeT]):
    @call
    def list(
        self, *, stack: str | None = None, service: str | None = None, node: str | None = None, stopped: bool = False
    ) -> Call[Sequence[schema.TaskView]]:
        """`stopped`: also those that were told to stop."""
        return items(path_to("tasks"), schema.TaskView, stack=stack, service=service, node=node, all=stopped)

    @call
    def get(self, task: str) -> Call[schema.TaskView]:
        return get(path_to("tasks", task), schema.TaskView)

    @call
    def explain(self, task: str) -> Call[schema.PlacementExplanation]:
        """Why it is on its node."""
        return get(path_to("explain", "tasks", task), schema.PlacementExplanation)

    @call
    def trace(self, task: str, to: str) -> Call[schema.TraceView]:
        """What would become of its connection to `NAME[:PORT]`."""
        return get(path_to("tasks", task, "trace"), schema.TraceView, to=to)

    @call
    def retry(self, task: str) -> Call[WriteReply]:
        return change("POST", path_to("tasks", task, "retry"), WriteReply)

    @stream
    def logs(
        self,
        task: str,
        *,
        follow: bool = False,
        tail: int | None = None,
        since: float | None = None,
        gaps: bool = False,
    ) -> CallStream[schema.LogLineView]:
        """`since` is a wall time. A followed log ends with the task's present run.

        `gaps`: a line of the stream `gap` stands where lines are missing.
        """
        silence_s, after = None if follow else LOG_SILENCE_S_MAX, wall_time(since)
        return json_lines(
            path_to("tasks", task, "logs"),
            schema.LogLineView,
            silence_s,
            tail=tail,
            follow=follow,
            since=after,
            gaps=gaps,
        )


class JobsApi(Calls[ModeT]):
    @call
    def list(self, stack: str | None = None) -> Call[Sequence[schema.JobView]]:
        return items(path_to("jobs"), schema.JobView, stack=stack)

    @call
    def get(self, job: str) -> Call[schema.JobDetailView]:
        return get(path_to("jobs", job), schema.JobDetailView)

    @call
    def run(self, job: str) -> Call[schema.RunReply]:
        """Begins one run, also if the request has to be repeated."""
        wanted = schema.RunRequest(token=secrets.token_hex(16))
        return change("POST", path_to("jobs", job, "runs"), schema.RunReply, wanted)

    @call
    def get_run(self, run: str) -> Call[schema.RunDetailView]:
        return get(path_to("runs", run), schema.RunDetailView)

    @call
    def cancel(self, run: str) -> Call[WriteReply]:
        return change("POST", path_to("runs", run, "cancel"), WriteReply, shown_by=f"swarmlet job inspect {run}")
