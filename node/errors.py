"""Environment and user errors, each with what failed, why, and what to do next.

Bugs raise `LocalProtocolError` and peer misbehaviour `RemoteProtocolError` (protocols.errors).
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from typing import ClassVar, Final

from murmura.node import exit_codes


class NodeError(Exception):
    """An error that the user can correct.

    Args:
      reason: What failed and why, in one sentence.
      hint: What to do next, ideally a command. May be empty.
    """

    exit_code: ClassVar[int] = exit_codes.FAILED
    retryable: ClassVar[bool] = False
    """Whether a later retry may succeed without any change."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason if not hint else f"{reason}\n  {hint}")
        self.reason = reason
        self.hint = hint


class ConfigError(NodeError):
    """Settings, a run file or an invite are wrong. Restarting never helps."""

    exit_code = exit_codes.CONFIG


class SettingError(ConfigError):
    """A new value of one setting is refused. `problem` follows the setting's name or label."""

    def __init__(self, key: str, problem: str, hint: str = "") -> None:
        super().__init__(f"not changed: {key} {problem}", hint)
        self.key = key
        self.problem = problem


class IdentityTakenError(ConfigError):
    """An older node is running with the same identity."""

    def __init__(self, peer: object, path: object) -> None:
        super().__init__(
            f"another node runs with this node's identity ({peer}) and started before it: this one leaves",
            f"each node needs its own identity: stop the other one, or move {path} away to get a new identity here",
        )


class PermissionRefusedError(NodeError):
    """A file or directory has unsuitable permissions: not writable, or accessible to others."""

    exit_code = exit_codes.NO_PERMISSION


class LostError(NodeError):
    """This node has shut down without saving all of its state."""

    exit_code = exit_codes.LOST

    def __init__(self, lost: Mapping[str, str]) -> None:
        """`lost` maps each unsaved part to the reason."""
        part, reason = next(iter(lost.items()))
        more = f" and {len(lost) - 1} more" if len(lost) > 1 else ""
        super().__init__(
            f"left, but {part}{more} could not be written: {reason}",
            "other nodes keep their state, and the rest resumes from earlier checkpoints: `murmura checkpoints list`",
        )


class UndeliveredError(NodeError):
    """The run has finished, but others still need this node for its model."""

    exit_code = exit_codes.TRY_AGAIN
    retryable = True


class BusyError(NodeError):
    """A required resource is in use, such as a port or another daemon's state directory."""

    exit_code = exit_codes.TRY_AGAIN
    retryable = True


def file_error(
    error: OSError,
    sentence: str,
    hint: str = "",
    *,
    missing: type[NodeError] = PermissionRefusedError,
) -> NodeError:
    """Convert an OSError on a file into a NodeError for resource exhaustion or denied permission.

    Args:
      sentence: the failed action, e.g. "cannot write /x". The reason is appended.
      missing: the error for a missing file, e.g. a settings error if the user named the file.
    """
    reason = f"{sentence}: {error.strerror or error}"
    if error.errno in _OUT_OF:
        return BusyError(reason, _OUT_OF[error.errno])
    if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG):
        return missing(reason, hint)
    return PermissionRefusedError(reason, hint)


_OUT_OF: Final = {
    errno.ENOSPC: "free space on that disk",
    errno.EDQUOT: "free disk space: the quota is exhausted",
    errno.EMFILE: "close other programs, or raise the limit of open files (`ulimit -n`)",
    errno.ENFILE: "close other programs: this machine has no file descriptors left",
    errno.ENOMEM: "close other programs: this machine has no memory left",
    errno.EAGAIN: "close other programs: the process limit is reached",
}
"""Exhausted resources, for which a restart may help once they are freed."""


class NotRunningError(NodeError):
    """No daemon answers on the control socket."""

    exit_code = exit_codes.NOT_RUNNING
    retryable = True


class UnavailableError(NodeError):
    """None of the addresses answered."""

    exit_code = exit_codes.UNAVAILABLE
    retryable = True


class ControlError(NodeError):
    """The daemon answered a command with an error; `code` is stable for scripts."""

    def __init__(self, code: str, reason: str, hint: str = "") -> None:
        super().__init__(reason, hint)
        self.code = code


def what_a_person_can_fix(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first NodeError in the group, or the whole group for a bug's full traceback."""
    found = group.split(NodeError)[0]
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]  # type: ignore[assignment]
    return found if isinstance(found, NodeError) else group
