"""Runs in which each member has its own text."""

from murmura.node.commands.cli.commands.new import run_file_for
from testkit.node.collective_runs import train
from testkit.node.nodes import invite_of
from testkit.swarm.data.corpus.runs import edited

MARKER = "xylophonequartz"
STEPS = 16


def write_text(folder, name, lines):
    path = folder / f"{MARKER}-{name}" / f"{MARKER}.txt"
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{name} {n} {MARKER} {n * n}\n" for n in range(lines)))
    return path


def write_run(folder, data, *, passes=2, **own):
    text = run_file_for(str(data), own_data=True, **own, context=32, passes=passes)
    keys = {"layers": 1, "width": 16, "steps": STEPS, "evaluate_every": 8, "warmup_steps": 0}
    (folder / "run.toml").write_text(edited(text, **keys))


async def start(world, name, joins=None, **flags):
    flags |= {"join": invite_of(joins)} if joins else {"run": str(world.folder / "run.toml")}
    node = await world.node(name, threads=1, nice=0, **flags)
    await node.joining.run_known.wait()
    await world.nursery.start(node.checkpoints.run)
    return node, await train(world, node)
