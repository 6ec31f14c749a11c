"""What the owner does, on its own node, whatever state that is in."""

from __future__ import annotations

from benchmarks.week.checks.holdings import routed_experts, run_of, whole_step
from benchmarks.week.events.scene import InapplicableError, Scene
from murmura.node.machine.host.identity import Identity
from testkit.world.inputs import write_text
from testkit.world.kinds import NEXT_KIND, Run


async def amend(options: str, scene: Scene) -> None:
    with scene.operating([scene.group.owner]) as owner:
        await scene.command(owner, f"amend {options}")


async def extend(scene: Scene) -> None:
    await amend(scene.group.rng.choice(("--steps +8", "--tokens +500", "--passes +0.04")), scene)


async def halve_rate(scene: Scene) -> None:
    """A fixed rate would be far too low for some optimizers, and their runs would hardly learn."""
    if (run := run_of(scene.group.owner, newest=True)) is None:
        raise InapplicableError
    await amend(f"--lr {run.optimizer.lr / 2:g} --steps +4", scene)


async def replace_data(scene: Scene) -> None:
    text = write_text(scene.group.owner.files / "more.txt", member=9, paragraphs=200)
    is_restricted = (scene.group.owner, "amend --no-allowlist") in scene.group.to_undo
    audience = "" if is_restricted else " --no-allowlist"  # nobody would admit later newcomers
    await amend(f"--data {text} --steps +8{audience}", scene)


async def recut(scene: Scene) -> None:
    """It must not go behind a whole model that a connected member has."""
    group = scene.group
    owner = group.owner
    if (before := owner.run) is None:
        raise InapplicableError
    present = {node: node.daemon for node in group.reachable_from(owner) if node.run == before}
    steps = {node: whole_step(node, before) or 0 for node in present}
    await amend(f"--recut --stages {group.rng.choice((1, 2))}", scene)
    after = run_of(owner, newest=True)
    if after is None or after.origin == before.origin:
        return
    group.findings.note("recuts_checked")
    for node in group.reachable_from(owner):
        if present.get(node) is node.daemon and after.first_step < steps[node]:
            text = f"a recut starts at step {after.first_step}, and {node} had {steps[node]}"
            group.findings.fail("silent_losses", text)


async def exclude(line: str, undo: str, scene: Scene) -> None:
    group = scene.group
    with scene.operating([group.owner]) as owner:
        peer = scene.pick(node for node in group.online() if node is not owner).peer_id
        if line == "amend --ban":
            scene.observer.routed.banned.add(peer)
        if await scene.command(owner, f"{line} {peer}"):
            group.to_undo.append((owner, f"{undo} {peer}"))


async def allowlist(scene: Scene) -> None:
    """Restrict the run to its known members, and then remove one and allow it again."""
    group = scene.group
    with scene.operating([group.owner]) as owner:
        peer = scene.pick(node for node in group.online() if node is not owner).peer_id
        authors = routed_experts(owner, owner.run) if owner.run and not group.to_undo else {}
        if not await scene.command(owner, "amend --allowlist"):
            return
        group.to_undo.append((owner, "amend --no-allowlist"))
        listed = await owner.output("amend")
        if any(str(author) not in listed for author in authors):
            group.findings.fail("silent_losses", "the allowlist omits the author of an expert")
        await scene.command(owner, f"amend --disallow {peer}")
        await scene.command(owner, f"amend --allow {peer}")


async def change_key(scene: Scene) -> None:
    """Hand the run over to a new key, and back."""
    with scene.operating([scene.group.owner]) as owner:
        if (run := run_of(owner)) is None:
            raise InapplicableError
        file = owner.files / "other.key"
        if await scene.command(owner, f"amend --owner {Identity.load_or_create(file).peer_id}"):
            back = f"amend --owner {run.security.owner_key} --key {file}"
            scene.group.to_undo.insert(0, (owner, back))


async def queue(flags: str, scene: Scene) -> None:
    """Queue the team's second run, in place of an earlier entry."""
    run = Run(scene.group.world, NEXT_KIND, "second")
    with scene.operating([scene.group.owner]) as owner:
        if run.file.exists():
            await scene.command(owner, f"team remove {run.name}")
        else:
            await run.write(owner)
        await scene.command(owner, f"team add {run.file} {flags}")
