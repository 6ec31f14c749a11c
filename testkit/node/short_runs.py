"""Short runs of each mode on nodes in memory, and checks of their exports."""

import torch
from safetensors.torch import load_file

import murmura
from murmura.node.commands.cli.entry import run as cli
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.nodes import invite_of
from testkit.node.runs import sha256_of_text
from testkit.validation import byte_model_loss

STEPS = 13
"""Not a multiple of `evaluate_every` or `local_steps`."""
TABLES = {
    "collective": "local_steps = 5\npeers_to_start = {nodes}",
    "gossip": "neighbours_to_start = {others}",
    "pipeline": "stages = {nodes}\nmicrobatches = 2",
    "moe": "grid = [2, 2]\nhidden = 16\nk = 2\nnodes_to_start = {nodes}",
}
EXPORT_KEYS = {
    *("path", "model", "run", "run_id", "step", "bytes", "validation_loss", "models"),
    *("moe", "trunks", "expert_steps_min", "expert_steps_max", "experts", "expert"),
    "unchecked_steps",
}
"""The same in every mode, and with or without a running node."""
RUN = """
name = "final"
mode = "{mode}"
[data]
pattern = "{folder}/text.txt"
sha256 = "{sha256}"
[model]
layers = 2
width = 16
heads = 2
context = 16
[optimizer]
lr = {lr}
warmup_steps = 0
[training]
batch = 4
steps = {steps}
[{mode}]
"""


def write_run(folder, mode, *, nodes=1, steps=STEPS, lr=1e-2):
    (folder / "text.txt").write_text(" ".join(map(str, range(2000))))
    text = (RUN + TABLES[mode]).format(
        mode=mode,
        folder=folder,
        sha256=sha256_of_text(folder),
        nodes=nodes,
        others=nodes - 1,
        steps=steps,
        lr=lr,
    )
    (folder / "run.toml").write_text(text)


async def start(world, name, *, joins=None, **flags):
    flags |= {"join": invite_of(joins)} if joins else {"run": str(world.folder / "run.toml")}
    text = str(world.folder / "text.txt")
    node = await world.node(name, data=text, threads=1, nice=0, checkpoint_every_steps=4, **flags)
    await node.joining.run_known.wait()
    await world.nursery.start(node.checkpoints.run)
    return node, await train(world, node)


def finish(folder, mode, *, nodes=1, graceful=True):
    """Train to the end, export `live` from the first node, stop all, and return its last status."""
    write_run(folder, mode, nodes=nodes)
    statuses = []

    async def script(world):
        first, service = await start(world, "one")
        services = [service]
        if nodes == 2:
            services.append((await start(world, "two", joins=first))[1])
        statuses.extend([await until(service, finished) for service in services])
        facts = await services[0].export(folder / "live", {})
        warnings = facts.pop("warnings")
        if (mode, nodes) == ("gossip", 2):  # an average that happens to come late raises the loss
            warnings = [
                text for text in warnings if not text.startswith("the validation loss rose")
            ]
        assert warnings == []
        assert facts.keys() == EXPORT_KEYS
        for service in services if graceful else ():
            await service.drain(4.0)

    play(folder, script)
    return statuses[0]


def export(folder, *flags, node="one", command=("export",)):
    return cli([*command, str(folder / "offline"), "--state-dir", str(folder / node), *flags])


def assert_equals_live(folder):
    torch.testing.assert_close(
        load_file(folder / "offline"), load_file(folder / "live"), rtol=0, atol=0
    )
    assert murmura.load_model(folder / "offline").step == STEPS


def measured_loss(folder):
    return byte_model_loss(folder / "offline", folder / "run.toml", folder / "text.txt")
