"""Converts templates in a child process, so that none can freeze the agent or fill its memory.

The child imports this module, so it must not import the server.
"""

from functools import partial

from swarmlet._util.limited_process import LimitedProcess, LimitExceeded, ProcessLimits
from swarmlet.errors import SwarmletError
from swarmlet.features.templates.core.catalogue import Template, TemplateRefused
from swarmlet.features.templates.core.conversion import Project, convert_template
from swarmlet.features.templates.core.variables import Installation

_PROCESS = LimitedProcess(
    ProcessLimits(cpu_s=10.0, memory_bytes=512 << 20, result_bytes=4 << 20, timeout_s=120.0, idle_s=60.0)
)


async def convert_untrusted(caller: str, template: Template, installation: Installation) -> Project:
    """Return the project for a template. Raises `TemplateRefused`."""
    try:
        result = await _PROCESS.call(caller, partial(_convert, template, installation))
    except LimitExceeded as limit:
        raise TemplateRefused(f"its conversion needs more than {limit}") from limit
    if isinstance(result, str):
        raise TemplateRefused(result)
    return result


def _convert(template: Template, installation: Installation) -> Project | str:
    try:
        return convert_template(template, installation)
    except SwarmletError as error:
        return str(error)
