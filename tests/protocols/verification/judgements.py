"""A signed judgement against a member."""

from __future__ import annotations

import msgpack

from murmura.protocols.schema import decode
from murmura.protocols.verification.evidence import Judgement
from tests.protocols.verification.group import Group, exchange_until_found


def a_judgement() -> Judgement:
    group = Group(5)
    group.false = {3}
    exchange_until_found(group)
    return decode(Judgement, msgpack.unpackb(group.raw[0])["body"])


JUDGEMENT = a_judgement()
