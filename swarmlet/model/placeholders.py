"""Docker Swarm's placeholders, such as `{{.Task.Slot}}`, in a task's environment and host name."""

import re
from collections.abc import Mapping

PLACEHOLDER = re.compile(r"\{\{ *\.([A-Z]\w+\.[A-Z]\w+) *\}\}")
VARIABLES = {
    "Node.Hostname": "SWARMLET_NODE_NAME",
    "Node.ID": "SWARMLET_NODE",
    "Service.ID": "SWARMLET_SERVICE",
    "Service.Name": "SWARMLET_SERVICE",
    "Task.ID": "SWARMLET_TASK",
    "Task.Slot": "SWARMLET_SLOT",
}
"""The environment variable that holds each placeholder's value."""


def build_task_variables(task: str, service: str, slot: int, node: str, node_name: str) -> dict[str, str]:
    """Return the environment variables that identify a task."""
    return {
        "SWARMLET_TASK": task,
        "SWARMLET_SERVICE": service,
        "SWARMLET_SLOT": str(slot),
        "SWARMLET_NODE": node,
        "SWARMLET_NODE_NAME": node_name,
    }


def expand_placeholders(value: str, variables: Mapping[str, str]) -> str:
    """Expand the placeholders in a value. Unknown ones are left for the program."""

    def expand(placeholder: re.Match[str]) -> str:
        variable_name = VARIABLES.get(placeholder[1], "")
        unexpanded_text = placeholder[0]
        return variables.get(variable_name, unexpanded_text)

    return PLACEHOLDER.sub(expand, value)
