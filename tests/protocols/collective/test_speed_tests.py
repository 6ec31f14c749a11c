import random

import pytest

from murmura.protocols.collective.plan import Plan, Share
from murmura.protocols.collective.speed_tests import DIGEST_VALUES, Speed, digests_match, speed_test
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.wire.untrusted import decode_untrusted


@pytest.mark.parametrize("scale", [1e-9, 1.0, 1e9])
def test_digests_may_differ_by_rounding_but_cannot_be_guessed(scale):
    rng = random.Random(0)
    ours = [[scale * rng.gauss(5, 1) for _ in range(DIGEST_VALUES)] for _ in range(3)]
    assert digests_match([[1.02 * value for value in digest] for digest in ours], ours)
    for guess in (ours[0], [5 * scale] * DIGEST_VALUES, [1.7e308] * DIGEST_VALUES):
        assert not digests_match([*ours[:2], guess], ours)
    assert not digests_match(ours[:1] * 3, ours[:1] * 3)


@pytest.mark.parametrize(("slowest", "samples"), [(512, 512), (0, 256)])
def test_a_member_that_claims_to_be_slow_cannot_make_the_test_trivial(slowest, samples):
    shares = tuple(
        Share(name=bytes([index] * 8), batch=4, target=target, start=0, count=0)
        for index, target in enumerate((slowest, 1024, 1024))
    )
    assert speed_test(Plan(version=1, done=0, cursor=0, shares=shares), b"").samples == samples


@pytest.mark.parametrize(
    "answer", [{"sample_s": -1.0}, {"digests": [[0.0]]}, {"digests": [[0.0] * DIGEST_VALUES] * 65}]
)
def test_a_malformed_answer_is_refused(answer):
    with pytest.raises(RemoteProtocolError):
        decode_untrusted(Speed, answer)
