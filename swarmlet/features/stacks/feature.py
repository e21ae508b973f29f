"""The declaration of the stacks feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.stacks.routes.explain", ["explain", "services/*/scaling"]),
            RouteModule("swarmlet.features.stacks.routes.jobs", ["jobs", "runs"]),
            RouteModule("swarmlet.features.stacks.routes.networks", ["networks"]),
            RouteModule("swarmlet.features.stacks.routes.one_off", ["services/*/one-offs"]),
            RouteModule("swarmlet.features.stacks.routes.services", ["services"]),
            RouteModule("swarmlet.features.stacks.routes.stacks", ["stacks"]),
            RouteModule("swarmlet.features.stacks.routes.tasks", ["tasks"]),
        ]
    )


STACKS = Feature(
    _load,
    commands={
        "ps": "swarmlet.features.stacks.commands.ps",
        "logs": "swarmlet.features.stacks.commands.logs",
        "top": "swarmlet.features.stacks.commands.top",
        "ls": "swarmlet.features.stacks.commands.stack",
        "rm": "swarmlet.features.stacks.commands.stack",
        "start": "swarmlet.features.stacks.commands.stopping",
        "stop": "swarmlet.features.stacks.commands.stopping",
        "restart": "swarmlet.features.stacks.commands.stopping",
        "scale": "swarmlet.features.stacks.commands.scale",
        "inspect": "swarmlet.features.stacks.commands.inspect",
        "explain": "swarmlet.features.stacks.commands.explain",
        "config": "swarmlet.features.stacks.commands.config",
        "env": "swarmlet.features.stacks.commands.variables",
        "service": "swarmlet.features.stacks.commands.service",
        "task": "swarmlet.features.stacks.commands.task",
        "job": "swarmlet.features.stacks.commands.job",
        "network": "swarmlet.features.stacks.commands.network",
    },
    subcommands={
        "image": "swarmlet.features.stacks.commands.images.build",
        "volume": "swarmlet.features.stacks.commands.volumes",
    },
    public=(
        "commands.endpoints_output",
        "commands.images.build_step",
        "commands.one_off",
        "commands.task_tables",
        "commands.variables",
        "endpoints",
        "overrides",
        "removal",
        "schema",
    ),
)
