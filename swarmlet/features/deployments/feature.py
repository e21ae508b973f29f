"""The declaration of the deployments feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.deployments.component import DeploymentsComponent
    from swarmlet.features.deployments.routes import dry_runs

    return AgentParts(
        routes=[
            dry_runs.routes,
            RouteModule(
                "swarmlet.features.deployments.routes.history",
                ["deployments", "stacks/*/deployments", "stacks/*/diff", "stacks/*/source"],
            ),
            RouteModule("swarmlet.features.deployments.routes.promotions", ["stacks/*/promotions"]),
            RouteModule("swarmlet.features.deployments.routes.refreshes", ["stacks/*/refresh"]),
            RouteModule("swarmlet.features.deployments.routes.requests", ["stacks"]),
            RouteModule("swarmlet.features.deployments.routes.restores", ["stacks/*/restore", "stacks/*/timeline"]),
            RouteModule("swarmlet.features.deployments.routes.rollbacks", ["stacks/*/rollback"]),
        ],
        components=[DeploymentsComponent],
    )


DEPLOYMENTS = Feature(
    _load,
    commands={
        "deploy": "swarmlet.features.deployments.commands.deploy",
        "plan": "swarmlet.features.deployments.commands.plan",
        "history": "swarmlet.features.deployments.commands.history",
        "approve": "swarmlet.features.deployments.commands.approve",
        "cancel": "swarmlet.features.deployments.commands.cancel",
        "rollback": "swarmlet.features.deployments.commands.rollback",
        "restore": "swarmlet.features.deployments.commands.restore",
        "run": "swarmlet.features.deployments.commands.run",  # it deploys a project that has no stack yet
    },
    public=(
        "commands.arguments",
        "commands.build_log",
        "commands.deploy",
        "commands.docker_volumes",
        "commands.sent_paths",
        "commands.watching",
        "core.log",
        "endpoints",
        "logs",
        "plan.access",
        "plan.gate",
        "plan.inputs",
        "plan.only_images",
        "plan.planning",
        "probation.requests",
    ),
)
