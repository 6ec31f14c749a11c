"""Keeps the ranks of one script in step with rank 0, which is the peer.

    rank 0                                   other ranks
    optimizer.step()  <------ "here" ----->  optimizer.step()
      the node's jobs  --- gather/scatter ->   take part in each collective
    back to the script ------ "done" ----->  back to the script

Commands travel over sockets, and tensors over the script's own process group. A rank enters
a collective only on a command, so it can wait for other peers beyond the group's timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from murmura.node.commands.script.rendezvous import connect
from murmura.node.errors import NodeError
from murmura.swarm.runtime.hosting.channel import Channel, ChannelClosedError, Message
from murmura.swarm.training.script.tensors import LocalTensors, SharedTensors

T = TypeVar("T")

MEET_S = 600.0
"""How long ranks wait for each other to reach the same call, as in NCCL's default."""
_ALL_RANKS: Final = "call attach, optimizer.step and leave on every rank, in the same order"


class RankError(NodeError):
    """Another rank has ended, or has not made the same call."""


class Lockstep:
    """One rank's view of the ranks that share a model. Without a group, this process is alone."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module | None = None,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        self.rank, self.count = (0, 1) if group is None else (group.rank(), group.size())
        self.tensors = LocalTensors(optimizer)
        self._channels: dict[int, Channel] = {}
        self._are_waiting = False
        self._error: RankError | None = None
        if model is not None and group is not None:
            self.tensors = self._shared = SharedTensors(optimizer, model, group, self._together)
            self._channels = _connect(group) if self.count > 1 else {}

    def on_first(self, call: str, work: Callable[[], T]) -> T | None:
        """Run `work` on rank 0 while the others wait, and return its result there.

        All ranks must name the same `call`. An error of `work` is raised on all as a NodeError.
        """
        try:
            self._meet(call)
            self.tensors.settle()
            if not self.rank:
                return self._lead(work)
            self._follow()
        except BaseException as error:
            self._abort(error)
            raise
        return None

    def share(self, value: T) -> T:
        """Return rank 0's value, which is plain data. Call it directly after `on_first`."""
        if self.rank:
            shared: T = self._receive(0)["value"]
            return shared
        self._send("value", value=value)
        return value

    def check(self) -> None:
        """Raise RankError if a rank that should be waiting for rank 0 has ended."""
        if self._error is not None:
            raise self._error
        for rank, channel in self._channels.items():
            if self._are_waiting and channel.has_message():
                self._receive(rank)

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def _meet(self, call: str) -> None:
        self._send("here", call=call)
        for rank, channel in self._channels.items():
            if not channel.has_message(MEET_S):
                raise RankError(f"rank {rank} has not called {call} in {MEET_S:g} s", _ALL_RANKS)
            if (theirs := self._receive(rank)["call"]) != call:
                raise RankError(f"rank {rank} called {theirs}, and this one {call}", _ALL_RANKS)

    def _lead(self, work: Callable[[], T]) -> T:
        self._are_waiting = True
        try:
            result = work()
            self.check()
        finally:
            self._are_waiting = False
        self._send("done")
        return result

    def _follow(self) -> None:
        while (message := self._receive(0))["kind"] != "done":
            self._shared.perform(message["operation"], message["index"], None)

    def _together(self, operation: str, index: int, values: Tensor | None) -> Tensor | None:
        """Never raises, because the node's jobs must finish for it to leave. `check` does."""
        if self._error is not None or not (self._are_waiting or self.count == 1):
            return None
        try:
            self._send("perform", operation=operation, index=index)
            return self._shared.perform(operation, index, values)
        except RankError as error:
            self._error = error
        except RuntimeError as error:
            self._error = RankError(f"the ranks cannot exchange a tensor: {error}")
        return None

    def _send(self, kind: str, **fields: Any) -> None:
        for rank, channel in self._channels.items():
            try:
                channel.send(kind, **fields)
            except ChannelClosedError:
                while True:  # raises with the rank's last words, if it had any
                    self._receive(rank)

    def _receive(self, rank: int) -> Message:
        try:
            message = self._channels[rank].receive()
        except ChannelClosedError:
            raise RankError(f"rank {rank} has ended, or has left the run alone") from None
        if message["kind"] == "failed":
            raise RankError(f"rank {rank}: {message['reason']}", message["hint"])
        return message

    def _abort(self, error: BaseException) -> None:
        """Tell the other ranks why this one will not meet them again."""
        reason, hint = (
            (error.reason, error.hint) if isinstance(error, NodeError) else (repr(error), "")
        )
        for channel in self._channels.values():
            with suppress(ChannelClosedError):
                channel.send("failed", reason=reason, hint=hint)
        self.close()


def _connect(group: dist.ProcessGroup) -> dict[int, Channel]:
    try:
        return connect(group, MEET_S)
    except (TimeoutError, dist.DistStoreError, ChannelClosedError) as error:
        raise RankError("not every rank has called attach", _ALL_RANKS) from error
