"""The pace of a node's restarts for its GPU."""

from murmura.protocols.member.gpu_recovery import restart_wait_s, restarts_in_a_row


def test_restarts_slow_down_until_a_process_lasts():
    count, waits = 0, []
    for uptime_s in (*[10] * 8, 4000, 10):
        waits.append(restart_wait_s(count, uptime_s))
        count = restarts_in_a_row(count, uptime_s + waits[-1])
    assert waits == [0, 50, 110, 230, 470, 950, 1790, 1790, 0, 50]
