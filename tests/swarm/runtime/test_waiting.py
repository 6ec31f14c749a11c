import trio
from trio.testing import wait_all_tasks_blocked

from murmura.swarm.runtime.waiting import Changes, GrowingPause


def test_a_change_wakes_all_present_waiters_and_no_later_one():
    async def main():
        changes = Changes()
        upcoming = changes.upcoming()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(changes.wait)
            nursery.start_soon(changes.wait)
            await wait_all_tasks_blocked()
            changes.notify()
        assert upcoming.is_set()
        assert not changes.upcoming().is_set()

    trio.run(main)


def test_a_pause_doubles_up_to_its_limit_until_it_is_reset():
    pause = GrowingPause(first_s=1.0, longest_s=3.0)
    seen = []
    for step in (pause.double, pause.double, pause.double, pause.reset):
        step()
        seen.append(pause.seconds)
    assert seen == [2.0, 3.0, 3.0, 1.0]
