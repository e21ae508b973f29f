"""A prelude is a shell script that runs in a task's container before its command, and can prevent that by exiting.

The command then replaces the shell, so it has the same process id and gets the same signals as without a prelude.
"""

from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ImageDescription

_NAME = "swarmlet-prelude"
"""The script's `$0`."""


def resolve_command(template: TaskTemplate, image: ImageDescription) -> TaskTemplate:
    """Return a decrypted template with the entry point and the command that the engine would run."""
    entrypoint = image.entrypoint if template.entrypoint is None else template.entrypoint
    # A service's own entry point does not get the image's command.
    default_command = () if template.entrypoint else image.command
    command = default_command if template.command is None else template.command
    return template.model_copy(update={"entrypoint": entrypoint, "command": command})


def add_prelude(template: TaskTemplate, script: str) -> TaskTemplate:
    """Return a template that runs a script first. Its command must be resolved."""
    entrypoint = ("sh", "-c", f'{script}\nexec "$@"', _NAME)
    command = (*(template.entrypoint or ()), *(template.command or ()))
    return template.model_copy(update={"entrypoint": entrypoint, "command": command})


def remove_prelude(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Return a container's command as its user knows it."""
    return argv[argv.index(_NAME) + 1 :] if _NAME in argv else argv
