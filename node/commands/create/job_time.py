"""Tell the founder how long the whole job will take. No setting depends on this measurement."""

from __future__ import annotations

from collections.abc import Iterator

from murmura.node.commands.create.choices import Choices
from murmura.node.machine.host.gpu_memory import gpu_memory_bytes
from murmura.node.modes import info_of
from murmura.node.stored.forecast.cpu_speed import measured_cpu
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.job import job_seconds
from murmura.node.stored.forecast.plan import estimate
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import duration
from murmura.swarm.planning.estimates import LOCAL_BYTES_S


def duration_advice(run: RunSpec, choices: Choices) -> Iterator[str]:
    """Forecast for one machine if that can train the run, and for the smallest group."""
    if (model := run.model.transformer) is None:
        return
    compute, machine = _machine(choices, model.width)
    hardware = Hardware(compute, choices.upload)
    info = info_of(run.mode)
    needed = info.nodes_to_start(run)
    nodes = max(2, needed, choices.members, choices.expect)
    cases = []
    if needed <= 1 or not info.estimator:
        cases.append(f"{_duration(run, hardware, 1)} on {machine}")
    if info.estimator and (needed > 1 or not choices.own_data):
        group = f"{nodes} {compute.name}"
        linked = _duration(run, hardware, nodes)
        if choices.upload:
            cases.append(f"{linked} on {group} with {hardware.link}")
        else:
            local = _duration(run, Hardware(compute, LOCAL_BYTES_S), nodes)
            cases.append(f"{local} on {group} in a local network, or {linked} with {hardware.link}")
    yield f"Time for the whole job: about {'; '.join(cases)}"
    if choices.hours and not choices.tflops:
        yield (
            "`murmura new PATH --hours N` assumes a standard CPU speed, so that it always gives the"
            " same run. To correct it, change the hours in proportion"
        )


def _machine(choices: Choices, width: int) -> tuple[FlopRate, str]:
    """Return a member's speed, and the words for one such member."""
    if choices.tflops:
        return FlopRate.stated(choices.tflops), "one such machine"
    config = choices.node_config()
    if choices.has_model and gpu_memory_bytes(config.device):
        return FlopRate.of_gpu(), "a typical GPU (`murmura plan` measures yours)"
    return measured_cpu(config.compute_threads, width), "this machine's CPU"


def _duration(run: RunSpec, hardware: Hardware, nodes: int) -> str:
    if info_of(run.mode).estimator:
        training_s = estimate(run, hardware, nodes).seconds
    else:
        training_s = run.training.steps * hardware.speed(run).step_s(run.training.batch)
    return duration(job_seconds(run, training_s, nodes))
