"""Parse Compose files into a `StackSpec`. Every error names its line and a fix.

Source: https://github.com/compose-spec/compose-spec. Parsing does no I/O, but a file of the maximum size takes a few
seconds, and hostile input may take longer, so the agent parses in a child process
(`features.deployments.plan.parser_process`).
"""

from swarmlet.compose.parse_context import (
    CachingLookup,
    ComposeError,
    ComposeInputs,
    ComposeSource,
    ComposeWarning,
)
from swarmlet.compose.service.build import BUILT_TAG, BuildSpec
from swarmlet.compose.stack import STACK_VARIABLE, ParsedStack, check_stack, declared_name, parse_stack
from swarmlet.compose.top_level import FILE_BYTES_MAX as CONTENT_BYTES_MAX
from swarmlet.compose.tree.env_file import (
    EnvValue,
    evaluate_env_file,
    format_env_line,
    locate_variables,
    parse_env_file,
)
