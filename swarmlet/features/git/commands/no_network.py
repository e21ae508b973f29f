"""Take the network away from a program that the sandbox starts.

The sandbox has no right to create a network namespace, so this is a seccomp filter. It is for a trusted program with
untrusted input: it does not cover the system calls of other architectures, or io_uring.

Source: seccomp(2).
"""

import ctypes
import errno
import platform
import struct

from swarmlet.features.volumes.storage.helper.linux import call

PR_SET_NO_NEW_PRIVS = 38
PR_SET_SECCOMP = 22
SECCOMP_MODE_FILTER = 2
SOCKET_CALLS = {"x86_64": 41, "aarch64": 198}
"""The number of socket(2) by architecture."""

# The BPF operations, and the results of a filter.
LOAD_WORD = 0x20
JUMP_IF_EQUAL = 0x15
RETURN = 0x06
FAIL_WITH_ERRNO = 0x0005_0000
ALLOW = 0x7FFF_0000
INSTRUCTION = struct.Struct("HBBI")


def forbid_sockets() -> None:
    """Make socket(2) fail in this process and its children. Raises `OSError`, or `KeyError` on other architectures."""
    # Each instruction is: operation, instructions to skip if true, instructions to skip if false, operand.
    instructions = [
        INSTRUCTION.pack(LOAD_WORD, 0, 0, 0),  # the call's number
        INSTRUCTION.pack(JUMP_IF_EQUAL, 0, 1, SOCKET_CALLS[platform.machine()]),
        INSTRUCTION.pack(RETURN, 0, 0, FAIL_WITH_ERRNO | errno.EACCES),
        INSTRUCTION.pack(RETURN, 0, 0, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))  # struct sock_fprog
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call("prctl", PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0)
