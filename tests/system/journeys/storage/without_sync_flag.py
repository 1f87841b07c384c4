"""Runs a program under a seccomp filter that imitates gVisor: `without_sync_flag.py PROGRAM ARGUMENTS...`.

There, `pwritev2` refuses RWF_DSYNC, and `io_submit` writes without a sync. Here, `io_submit` kills the program instead.
"""

import ctypes
import errno
import os
import platform
import resource
import struct
import sys

PWRITEV2, IO_SUBMIT = {"x86_64": (328, 209), "aarch64": (287, 2)}[platform.machine()]
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
ALLOW, FAIL_WITH, KILL = 0x7FFF_0000, 0x5_0000, 0x8000_0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2

# Each instruction is an operation, the numbers of instructions to skip if it is true and if it is false, and an operand.
FILTER = [
    (LOAD, 0, 0, 0),
    (JUMP_IF_EQUAL, 0, 1, PWRITEV2),
    (RETURN, 0, 0, FAIL_WITH | errno.EOPNOTSUPP),
    (JUMP_IF_EQUAL, 0, 1, IO_SUBMIT),
    (RETURN, 0, 0, KILL),
    (RETURN, 0, 0, ALLOW),
]


def prctl(*arguments):
    if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, arguments)) != 0:
        raise OSError(ctypes.get_errno(), "prctl failed")


if __name__ == "__main__":
    instructions = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in FILTER))
    program = ctypes.create_string_buffer(struct.pack("HP", len(FILTER), ctypes.addressof(instructions)))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program), 0, 0)
    os.execv(sys.argv[1], sys.argv[1:])
