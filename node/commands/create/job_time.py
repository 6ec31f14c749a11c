"""Tell the founder how long the whole job will take, and what would shorten it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.founder import FounderMachine
from murmura.node.commands.create.length import HOURS
from murmura.node.modes import info_of
from murmura.node.stored.forecast.cpu_speed import measured_cpu
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.job import job_seconds
from murmura.node.stored.forecast.plan import estimate, plan_for
from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import duration
from murmura.swarm.runtime.planning.estimates import LOCAL_BYTES_S

LONG_JOB_S: Final = 2 * HOURS * 3600
_HELPFUL_GAIN: Final = 1.2
"""A smaller one is within the error of the forecast."""


def duration_advice(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    """Forecast for one machine if that can train the run, and for the smallest group."""
    if (model := run.model.transformer) is None:
        return
    compute = choices.compute(found.machine)
    hardware = timed_hardware(choices, found.machine, model.width)
    info = info_of(run.mode)
    needed = info.nodes_to_start(run) if info.estimate else 1
    nodes = max(needed, choices.members, choices.expect)
    cases = [f"{_duration(run, hardware, 1)} on {compute.one}"] if needed <= 1 else []
    if info.estimate and (needed > 1 or not choices.own_data):
        cases.append(_in_group(run, hardware, max(2, nodes)))
    yield Topic.TIME.summary(f"Time for the whole job: about {'; '.join(cases)}")
    if run.model.published and not run.model.folder:
        yield Topic.TIME.summary("The model's download comes on top of that")
    if not (compute.is_cpu or choices.tflops):
        yield Topic.TIME.detail(
            "The GPU's speed is an estimate; on a machine with it, `murmura plan` measures it"
        )
    if model.mixture and not (compute.is_cpu or compute.card):
        yield Topic.TIME.summary(
            "A mixture may take many times as long, because its small products keep no GPU busy"
        )
    if choices.hours and compute.is_cpu:
        yield Topic.TIME.summary(
            "`murmura new PATH --hours N` assumes a standard CPU speed, so that it always gives the"
            " same run. To correct it, change the hours in proportion"
        )
    if nodes <= 1 and info.shares_work(run):
        yield from _second_machine_advice(run, hardware, found)
    if not choices.hours:
        yield from _long_job_warning(run, hardware, nodes, is_cpu=compute.is_cpu)


def timed_hardware(choices: Choices, founder: FounderMachine, width: int) -> Hardware:
    """Measure a CPU's speed. Settings use the standard one, so that a command always gives one run."""
    hardware = choices.hardware(founder)
    if not choices.compute(founder).is_cpu:
        return hardware
    cpu = measured_cpu(founder.threads, width, has_bfloat16=founder.has_cpu_bfloat16)
    return replace(hardware, compute=cpu)


def whole_job_seconds(run: RunSpec, hardware: Hardware, nodes: int) -> float:
    """Return the time from the command to its exit, in any mode."""
    if info_of(run.mode).estimate:
        training_s = estimate(run, hardware, nodes).seconds
    else:
        training_s = run.training.steps * hardware.speed(run).step_s(run.training.batch)
    return job_seconds(run, training_s, nodes, hardware)


def _in_group(run: RunSpec, hardware: Hardware, nodes: int) -> str:
    group = f"{nodes} {hardware.compute.name}"
    linked = _duration(run, hardware, nodes)
    if hardware.stated_upload_bytes_s:
        return f"{linked} on {group} with {hardware.link}"
    local = _duration(run, _in_local_network(hardware), nodes)
    return f"{local} on {group} in a local network, or {linked} with {hardware.link}"


def _second_machine_advice(run: RunSpec, hardware: Hardware, found: Findings) -> Iterator[Note]:
    if _second_machine_helps(run, hardware):
        return
    if _second_machine_helps(run, _in_local_network(hardware)):
        where = f" with {hardware.link}, only in a local network"
    else:
        where = ", even in a local network"
    text = f"For an equally good model, a second machine would not help{where}"
    if found.has_weights and not run.model.lora:
        text += " (`murmura new PATH --lora 16` sends far less)"
    yield Topic.MEMBERS.summary(text)


def _second_machine_helps(run: RunSpec, hardware: Hardware) -> bool:
    """Compare the times of whole jobs that reach the same loss."""
    alone = plan_for(run, hardware, 1)
    shared_s = job_seconds(run, alone.seconds / plan_for(run, hardware, 2).gain, 2, hardware)
    return alone.job_seconds >= _HELPFUL_GAIN * shared_s


def _long_job_warning(
    run: RunSpec, hardware: Hardware, nodes: int, *, is_cpu: bool
) -> Iterator[Note]:
    job_s = whole_job_seconds(run, hardware, nodes)
    if job_s <= LONG_JOB_S:
        return
    may_skip_passes = run.training.passes > 1 and not run.teaches_facts
    one_pass = "`murmura new PATH --epochs 1`, " if may_skip_passes else ""
    text = (
        f"this is a long job, of about {duration(job_s)}. To shorten it, use"
        f" {one_pass}`murmura new PATH --hours N` or a smaller model"
    )
    if is_cpu:
        gpu_job_s = whole_job_seconds(run, replace(hardware, compute=FlopRate.of_gpu()), nodes)
        if job_s >= _HELPFUL_GAIN * gpu_job_s:  # otherwise the link is the limit
            text += f". With a recent GPU it would take about {duration(gpu_job_s)}"
    yield Topic.TIME.warning(text)


def _in_local_network(hardware: Hardware) -> Hardware:
    return replace(hardware, stated_upload_bytes_s=LOCAL_BYTES_S)


def _duration(run: RunSpec, hardware: Hardware, nodes: int) -> str:
    return duration(whole_job_seconds(run, hardware, nodes))
