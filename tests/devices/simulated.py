"""The counterpart of `real.py`. Importing it makes the simulated card this process's GPU."""

from testkit.devices.simulated import NAME, SETTING, state

__all__ = ["NAME", "SETTING", "state"]
