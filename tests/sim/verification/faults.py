"""The faults that only verified rounds have: members that miss the end of an exchange, and members that lie."""

from __future__ import annotations

from dataclasses import dataclass

from tests.sim.engine.faults import Faults, chance, count, never, share


@dataclass(frozen=True, slots=True, kw_only=True)
class VerificationFaults(Faults):
    """How much of each kind this run has."""

    restarts_with_state: int = never(0)
    """Nothing but bans is kept on a disk, and those always are."""
    stale_directory: bool = never(False)
    unavailable_directory: bool = never(False)
    topic_loss: float = never(0.0)
    topic_repeats: float = never(0.0)
    """Who takes part is known; nothing is published."""
    missed_ends: float = share(0.2)
    """Share of the members that do not hear that an exchange counts."""
    lost_bases: float = share(0.3)
    """Share of the work that a member cannot recompute, because it has lost what that began with."""
    liars: int = count(4)
    """Fewer than half of the peers whose work is used."""
    identities: int = count(8)
    """Newcomers that lie, which may be more than all others."""
    withholding: bool = chance(0.5)
    """One liar hides its false work by withholding inputs."""
    decoys: bool = chance()
    """Liars accuse each other of correct chunks."""
    last_rounds: float = share(0.1)
    """Share of the exchanges that are audited like a run's last one."""
