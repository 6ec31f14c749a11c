"""Past means stay in memory within a limit, and on disk only while a member may need them."""

import errno
import tempfile

import pytest
import torch
import trio

from murmura.protocols.collective.replay import PastRound
from murmura.swarm.collective.past_rounds import UNHASHED, KeptRound, PastRounds
from murmura.swarm.runtime.averaging.codecs import CODECS
from murmura.swarm.runtime.averaging.exchange import digest_of

pytestmark = pytest.mark.trio
ROUND_BYTES = 2 * (1000 + 4)


def chunks_of(version):
    return [CODECS["int8"].encode(torch.arange(1000.0) * version + shift) for shift in (0, 7)]


def add(rounds, *versions):
    for version in versions:
        past = PastRound(
            version=version,
            line=bytes([version]),
            members=(b"m",),
            shards=(2000,),
            digest=UNHASHED,
            rates=None,
            plan=None,
        )
        rounds.add(bytes([version - 1]), KeptRound(past, chunks_of(version)))
        trio.run(rounds.trim)
    return {kept.past.version: kept.is_spooled for kept in rounds.rounds.values()}


def test_rounds_are_spooled_only_while_they_may_be_needed(tmp_path):
    rounds = PastRounds(4, 2 * ROUND_BYTES, tmp_path)
    assert add(rounds, 1, 2, 3) == {2: False, 3: False}
    rounds.expect_request()
    assert add(rounds, 4, 5, 6, 7) == {4: True, 5: True, 6: False, 7: False}
    assert rounds.leads_to(bytes([3]), [bytes([7])])
    assert not rounds.leads_to(bytes([2]), [bytes([7])])
    for kept in rounds.rounds.values():
        chunks = chunks_of(kept.past.version)
        assert kept.described().digest == digest_of(chunks)
        assert [tensor.spec for tensor in kept.chunk(1)] == [tensor.spec for tensor in chunks[1]]
    assert add(rounds, 8) == {7: False, 8: False}
    assert not list(tmp_path.iterdir())


def test_a_full_disk_drops_them(tmp_path, monkeypatch, caplog):
    def full(**_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(tempfile, "TemporaryFile", full)
    rounds = PastRounds(4, ROUND_BYTES, tmp_path)
    rounds.expect_request()
    assert add(rounds, 1, 2) == {2: False}
    assert "No space left" in caplog.text
