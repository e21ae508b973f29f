"""The endpoints that read stacks, services, tasks and nodes, which the commands of most features call.

The `stacks` and `nodes` features serve them.
"""

from swarmlet.api.endpoint import Endpoint, filtered_listing, in_cluster, in_stack
from swarmlet.api.queries import Flag, Query, StackQuery
from swarmlet.api.schema.nodes import NodeView
from swarmlet.api.schema.services import (
    ServiceView,
    TaskView,
)
from swarmlet.api.schema.stacks import StackView
from swarmlet.model.access import Permission


class TasksQuery(Query):
    """The query parameters that filter a task listing."""

    stack: str | None = None
    service: str | None = None
    node: str | None = None
    all: Flag = False


LIST_STACKS = filtered_listing("/v1/stacks", StackView, lambda stack: stack.name)
LIST_SERVICES = filtered_listing("/v1/services", ServiceView, lambda service: service.stack, StackQuery)
GET_SERVICE = Endpoint("GET /v1/services/{service}", in_stack(Permission.READ), reply=ServiceView)
LIST_TASKS = filtered_listing("/v1/tasks", TaskView, lambda task: task.service, TasksQuery)
GET_TASK = Endpoint("GET /v1/tasks/{task}", in_stack(Permission.READ), reply=TaskView)

LIST_NODES = Endpoint("GET /v1/nodes", in_cluster(Permission.READ), reply=list[NodeView])
