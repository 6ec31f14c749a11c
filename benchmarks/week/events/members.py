"""What members do."""

from __future__ import annotations

import shutil
import time

import trio

from benchmarks.week.checks.holdings import folder_of, run_of, whole_step
from benchmarks.week.events.scene import InapplicableError, Scene
from benchmarks.week.group import MEMBERS_MIN
from murmura.node.machine.host.clock import unix_s


async def stop(scene: Scene) -> None:
    with scene.operating(scene.group.online()) as node:
        await scene.command(node, "drain --no-wait")
        await scene.stop(node)


async def come_back(scene: Scene) -> None:
    """A member repeats its command. If none is away, one stops first."""
    with scene.operating(scene.group.stopped() or scene.group.members) as node:
        await scene.stop(node)
        scene.group.bring_back(node)


async def evening(scene: Scene) -> None:
    """All stop, and then one or two return: first those that were away before."""
    group = scene.group
    away = group.stopped()
    present = group.rng.sample(group.online(), len(group.online()))
    for node in present:
        if node not in group.busy:
            await scene.stop(node)
    for node in [*away, *present][: group.rng.randint(1, 2)]:
        if node not in group.busy:
            group.bring_back(node)


async def outrun(scene: Scene) -> None:
    """The owner is replaced for a while, and returns after the others have stopped."""
    group = scene.group
    with scene.operating([group.owner]) as owner:
        await group.add_member()
        await trio.sleep(10.0)
        await scene.stop(owner)
    await trio.sleep(60.0)
    await evening(scene)


async def join(scene: Scene) -> None:
    if not await scene.group.add_member():
        raise InapplicableError


async def join_while_all_are_away(scene: Scene) -> None:
    """Newcomers join through a paused member that has trained, and must not start the run again."""
    group = scene.group
    with scene.operating(n for n in group.active() if n.run and whole_step(n, n.run)) as host:
        if not await scene.command(host, "pause"):
            return
        for node in group.active():
            await scene.stop(node)
    newcomers = [new for _ in range(2) if (new := await group.add_member())]
    await trio.sleep(60.0)
    for node in newcomers:
        is_deserted = set(group.active()) <= set(newcomers)
        if is_deserted and node.run and node.run == host.run and not node.run.amendment:
            trained = whole_step(host, node.run) or 0
            if node.progress.samples_trained and node.step < trained:
                group.findings.fail("silent_losses", f"{node} has started the run again")


async def pause(scene: Scene) -> None:
    with scene.operating(scene.group.active()) as node:
        await scene.command(node, "pause")


async def hours(scene: Scene) -> None:
    """A member's hours end with this minute, and begin a minute later. It may not wait for that."""
    with scene.operating(scene.group.members) as node:
        await scene.command(node, "config set upload_mbit_s 50")
        if restarts := scene.group.rng.random() < 0.5:
            await scene.stop(node)
        end, begin = (time.strftime("%H:%M", time.gmtime(unix_s() + s)) for s in (60, 120))
        if restarts:
            scene.group.bring_back(node, f"--schedule-hours {begin}-{end}")
        else:
            await scene.command(node, f"config set schedule_hours {begin}-{end}")
    await scene.group.world.within(70.0, lambda: node.is_paused or not node.is_running)
    if node.is_paused and not restarts:
        await scene.command(node, "resume --now")


async def allowance(scene: Scene) -> None:
    """A member has almost used up this month's traffic."""
    group = scene.group
    with scene.operating(group.members) as node:
        await scene.stop(node)
        group.bring_back(node, "--traffic-gb-month 1")
        if await group.world.within(5.0, lambda: node.participation) and node.participation:
            node.participation.machine.rates.sent_bytes += 10**9 - 20_000


async def leave(scene: Scene) -> None:
    """If the command succeeds, the member's files are deleted."""
    group = scene.group
    is_needed = group.setup in ("guests", "team") or group.to_undo  # to admit, or to start runs
    with scene.operating(n for n in group.online() if not (is_needed and n is group.owner)) as node:
        if await scene.command(node, "leave"):
            await node.stop()
            scene.observer.losses.check_leaver(node)
            group.remove(node)


async def prune(scene: Scene) -> None:
    with scene.operating(scene.group.members) as node:
        await scene.stop(node)
        await scene.command(node, "runs prune --yes")


async def delete(line: str, scene: Scene) -> None:
    """A member deletes its part of the run. Once the others ask for it, they give that up."""
    group = scene.group
    if group.has_lost_disk or group.busy or group.founder not in group.members:
        raise InapplicableError  # the run's data and base model must survive
    if len(group.members) < MEMBERS_MIN or not group.founder.step:
        raise InapplicableError
    with scene.operating([group.founder]), scene.operating(group.members) as node:
        await node.kill()
        if run := run_of(node):
            scene.observer.forget(node)
            group.has_lost_disk = True
            await scene.command(node, f"{line} {run.name} --yes")


async def local_ban(scene: Scene) -> None:
    group = scene.group
    with scene.operating(group.online()) as node:
        peer = scene.pick(each for each in group.online() if each is not node).peer_id
        if await scene.command(node, f"ban {peer}"):
            group.to_undo.append((node, f"pardon {peer}"))


# --- routed experts ---


async def withdraw(scene: Scene) -> None:
    """An author withdraws its expert, and perhaps publishes it again."""
    withdrawn = scene.observer.routed.withdrawn
    with scene.operating(scene.group.online()) as node:
        for flag in ("--withdraw", "--publish")[: scene.group.rng.randint(1, 2)]:
            withdrawn[node.peer_id] = None
            if await scene.command(node, f"experts {flag}"):
                withdrawn[node.peer_id] = flag == "--withdraw"
            await trio.sleep(10.0)


async def correct_data(scene: Scene) -> None:
    group = scene.group
    with scene.operating(group.members) as node:
        await scene.stop(node)
        group.editions[node] = group.editions.get(node, 0) + 1
        group.run.write_data(node, group.editions[node])
        group.bring_back(node)


async def restore_backup(scene: Scene) -> None:
    """An author withdraws, and then starts from an earlier backup while it is cut off."""
    group = scene.group
    withdrawn = scene.observer.routed.withdrawn
    with scene.operating(each for each in group.online() if each.run) as node:
        assert node.run is not None
        folder = folder_of(node, node.run)
        backup = shutil.copytree(folder, node.files / "backup", symlinks=True)
        withdrawn[node.peer_id] = None
        withdrawn[node.peer_id] = await scene.command(node, "experts --withdraw") or None
        await scene.stop(node)
        scene.observer.forget(node)
        shutil.rmtree(folder)
        backup.rename(folder)
        group.world.internet.partition(node.name)
        group.bring_back(node)
