"""The privileged helper, which does what the agent's sandbox forbids: mounting, and writing arbitrary files.

It runs only the operations in `operations.OPERATIONS`, and only on trees below the directory in its command line.
It also freezes and limits the cgroups of containers, and stages their host paths. It uses nothing but the standard
library and forks for each job, so that a job starts within milliseconds.

A request is one packet on a connection: `{"operation": …, "arguments": …}`, with the descriptors of the job's
standard input and output. The response is `[exit status, error output]`. Closing the connection kills the job.
After the response, the connection takes another request.
"""

SOCKET_NAME = "helper.sock"
POOL_NAME = "btrfs.pool"
IMAGE_NAME = "btrfs.img"
FROZEN_NAME = "frozen.cgroups"
STAGING_NAME = "staged.paths"
CONFINED_NAME = "stack.copies"
CONFINED_IMAGE_NAME = "disk.img"
CONFINED_MOUNT_NAME = "disk"
NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}"
"""Volume ids and tree names. They have no dots, so they cannot collide with the names above."""
INTERRUPT_MESSAGE = b"interrupt"
"""Asks for SIGINT for a running job. An older helper kills the job at any message."""
MESSAGE_BYTES_MAX = 128 * 1024
PROGRESS_STEP_BYTES = 1 << 20
"""A pass into a snapshot prints one character whenever it has read this much."""


class Refused(Exception):
    """The helper cannot or will not carry out a request."""
