"""Errors of a hosted stage. After any of them, nothing was counted and the stage is unchanged."""

from __future__ import annotations


class BusyError(Exception):
    """The bounded queue is full. The caller may retry later or elsewhere."""


class NonFiniteError(Exception):
    """The result is NaN or infinite: the inputs were finite, but too large for this stage."""


class WrongStepError(Exception):
    """The call is not for this stage's current step. Raise one of the two subclasses."""

    def __init__(self, *, asked: int, here: int) -> None:
        super().__init__(f"the call is for step {asked}, this stage works on step {here}")
        self.asked = asked
        self.here = here


class StepPassedError(WrongStepError):
    """The step is committed here already."""


class StepAheadError(WrongStepError):
    """This stage has not reached that step yet."""


class ClosedError(Exception):
    """The compute thread is shutting down and takes nothing new."""


class StepInterruptedError(ClosedError):
    """A forward or backward pass was abandoned between two layers, because the node is shutting down."""


class DeviceError(Exception):
    """The device that was asked for is missing or does not work."""


def is_device_fault(error: BaseException) -> bool:
    """Tell whether this is a `torch.AcceleratorError`, without loading torch."""
    return type(error).__name__ == "AcceleratorError"
