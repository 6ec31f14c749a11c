"""How members lie. Their cores are honest; what they are told, and what goes out, is not.

| lie | what it does |
|---|---|
| hands in false work | in most exchanges; so do all that lie in another way about it |
| commits twice | to one thing here, to another there |
| sums twice | gives one sum of its part here, another there |
| judges falsely | clears liars, and accuses the honest |
| judges twice | says guilty and not guilty |
| withholds | submits false work and gives nobody the inputs that would prove it |
| decoys | accuses a friend of a correct chunk, before a validator can name the false one |
| silent | keeps its share of the randomness |
| babbles | says what nobody has signed, about whom there is not, and in exchanges that it was not in |
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.evidence import (
    GUILTY,
    INNOCENT,
    charge_subject,
    verdict_subject,
)
from murmura.protocols.verification.messages import Accusation, Cast, Reveal, Verdict
from murmura.protocols.verification.statements import SignedStatement, digest, sign
from tests.sim.verification.exchange import CHUNKS, RUN, Exchange, SimSigner

FALSE_WORK: Final = "hands in false work"
COMMITS_TWICE: Final = "commits twice"
LIES: Final = (FALSE_WORK, COMMITS_TWICE, "judges falsely", "judges twice", "silent", "babbles")
SUMS_TWICE: Final = "sums twice"
"""Besides one of the others."""
WITHHOLDS: Final = "withholds"
DECOYS: Final = "decoys"
PROVABLE: Final = frozenset({FALSE_WORK, COMMITS_TWICE, SUMS_TWICE})
"""Found out sooner or later, whatever the others do."""


def contradiction_of(verdict: Verdict, peer: PeerID) -> Verdict:
    """Return the opposite, signed as well."""
    said = INNOCENT if verdict.guilty else GUILTY
    word = sign(SimSigner(peer), RUN, verdict_subject(verdict.said), said)
    return Verdict(verdict.place, verdict.accused, verdict.said, not verdict.guilty, word.signature)


def decoy(exchange: Exchange, accuser: PeerID, friend: PeerID) -> Accusation:
    """Return an accusation that names a correct chunk of false work."""
    member, chunk = exchange.members.index(friend), (exchange.false[friend] + 1) % CHUNKS
    commitment = exchange.told(accuser)[member].commitment
    word = sign(SimSigner(accuser), RUN, charge_subject(commitment.said), digest(chunk))
    return Accusation(commitment.place, member, commitment.said, chunk, word.signature)


def babble(rng: random.Random, secret: bytes, place: bytes, said: Sequence[bytes]) -> Cast:
    """Return what no honest member says.

    Args:
      said: what the members have committed to.
    """
    signature, member = rng.randbytes(64), rng.randrange(len(said) + 1)
    about = said[member] if member < len(said) else secret
    words = tuple(SignedStatement(rng.randbytes(32), signature) for _ in said)
    lies: tuple[Cast, ...] = (
        Reveal(place, secret, words),
        Reveal(place, about, words),
        Accusation(place, member, about, 0, signature),
        Verdict(place, member, about, True, signature),
    )
    return rng.choice(lies)
