"""Compose files: text -> `StackSpec`, with the line and the remedy for whatever cannot be had.

Source: https://github.com/compose-spec/compose-spec. Pure, but not free: a file of the largest size allowed takes some
seconds, so a caller with an event loop parses in a thread.
"""

from swarmlet.workloads.compose.file import FILE_BYTES_MAX as CONTENT_BYTES_MAX
from swarmlet.workloads.compose.reading import (
    ComposeError,
    ComposeSource,
    ComposeWarning,
    Given,
    RecordedLookups,
    Unbuilt,
)
from swarmlet.workloads.compose.stack import STACK_VARIABLE, ParsedStack, check_stack, declared_name, parse_stack
from swarmlet.workloads.compose.tree.env_file import parse_env_file
