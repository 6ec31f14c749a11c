"""Exit codes for scripts and supervisors. docs/reference/node.md explains them to users.

Values follow sysexits.h and systemd where applicable. All are below 126, where shells' own start.
"""

from __future__ import annotations

from typing import Final

OK: Final = 0
"""Success. For `status`: running and healthy; for `run`: drained and exited."""
FAILED: Final = 1
"""A failure that no other code covers."""
USAGE: Final = 2
"""The command line itself was wrong (click's own code)."""
NOT_RUNNING: Final = 3
"""No daemon answers on the control socket (what systemctl and LSB call "not running")."""
UNHEALTHY: Final = 4
"""The daemon reports being unhealthy: no peers, isolated, or over its memory limit."""
UNAVAILABLE: Final = 69
"""A one-shot command reached none of the addresses it was given."""
LOST: Final = 74
"""`run`: drained and exited, but could not save all state. A restart does not recover it."""
TRY_AGAIN: Final = 75
"""A temporary failure (port in use, another daemon still draining, an undelivered model). A restart may help."""
NO_PERMISSION: Final = 77
"""A file or directory cannot be read or written, or is readable by too many users."""
CONFIG: Final = 78
"""The settings, run file or invite are invalid. A restart never helps; the user must fix them."""
