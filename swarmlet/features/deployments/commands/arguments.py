"""The arguments by which commands name a deployment and its risks."""

from swarmlet.features.projects.commands.names import find_project, require_project

MCP_VARIABLE = "SWARMLET_IN_MCP"
"""Set by `swarmlet mcp` for the commands that it runs, so that their deployments have that origin."""


def resolve_deployment(stack: str | None, number: int | None) -> tuple[str, int | None]:
    """Return the stack and the number for the arguments `[STACK] [N]`. In a project, a lone number is `N`."""
    if stack is None:
        return require_project(), number
    if number is None and stack.isdecimal() and (project := find_project()) not in (None, stack):
        return str(project), int(stack)
    return stack, number
