"""`murmura plan`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from murmura.node import exit_codes
from murmura.node.commands.cli.card_name import CardName
from murmura.node.commands.cli.options import (
    Bandwidth,
    FiniteRange,
    LargeCount,
    MemorySize,
    MemorySizes,
    Speeds,
    announce,
    json_option,
    print_json,
)
from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.node.stored.forecast.cards import card_named
from murmura.node.stored.forecast.comparison import Planned, best_plan, plans
from murmura.node.stored.forecast.equivalents import caveats
from murmura.node.stored.forecast.hardware import FlopRate, Hardware, SampleRate, expected_members
from murmura.node.stored.forecast.job import DOWNLOAD_SPEEDUP, job_seconds
from murmura.node.stored.forecast.stated import StatedMachines
from murmura.protocols.run.traits import Feature, traits_of
from murmura.protocols.shown import counted, duration, figure_text, shown, size_text
from murmura.swarm.runtime.planning.estimates import ASSUMED_UPLOAD_BYTES_S

if TYPE_CHECKING:
    from murmura.protocols.run import RunSpec

_BENCHMARK_OPTIONS: Final = ("threads", "device", "data", "seconds")
_UNLIMITED_BYTES: Final = 1 << 62


@click.command()
@click.argument("run_file", type=click.Path(dir_okay=False, exists=True))
@click.option(
    "--nodes",
    "--members",
    "--expect",
    "nodes",
    default=8,
    type=click.IntRange(1, 10_000),
    metavar="N",
    show_default=True,
    help="Number of nodes. The default is larger if the run expects more, and follows a list of speeds or sizes.",
)
@click.option(
    "--upload",
    default=f"{ASSUMED_UPLOAD_BYTES_S * 8 / 1e6:g}Mbit",
    type=Bandwidth(),
    show_default=True,
    help="Upload bandwidth per node.",
)
@click.option(
    "--tokens-per-second",
    type=LargeCount(),
    metavar="N",
    help="One node's training speed with the whole model, e.g. 10k. Replaces the benchmark.",
)
@click.option(
    "--gpu",
    type=CardName(),
    help="Each node's card, e.g. T4, 3060 or 4090. Its estimated speed replaces the benchmark.",
)
@click.option(
    "--tflops",
    type=Speeds(),
    metavar="N[,...]",
    help="Sustained TFLOP/s of each node, e.g. 30, or one speed for each stage of a pipeline."
    " Replaces the benchmark.",
)
@click.option(
    "--memory",
    type=MemorySizes(),
    metavar="SIZE[,...]",
    help="Check that the run fits in this much host memory per node, e.g. 64GB, or in one size"
    " for each stage of a pipeline.",
)
@click.option(
    "--gpu-memory",
    type=MemorySize(),
    metavar="SIZE",
    help="Check that the run fits on a GPU of this size, e.g. 24GB.",
)
@click.option(
    "--threads",
    type=click.IntRange(1, 1024),
    metavar="N",
    help="Compute threads, as for `murmura run`.",
)
@click.option(
    "--device",
    metavar="DEVICE",
    help="Compute device: auto, cpu, mps, cuda, cuda:N, a list of them, or all.",
)
@click.option("--data", metavar="PATH", help="Local path of the run's data.")
@click.option(
    "--seconds",
    default=20.0,
    type=FiniteRange(1.0, 600.0),
    metavar="SECONDS",
    show_default=True,
    help="Benchmark time.",
)
@json_option
def command(
    *,
    run_file: str,
    nodes: int,
    upload: float,
    tokens_per_second: int | None,
    tflops: tuple[float, ...] | None,
    memory: tuple[int, ...] | None,
    gpu_memory: int | None,
    threads: int | None,
    device: str | None,
    data: str | None,
    seconds: float,
    as_json: bool,
    gpu: str | None = None,
) -> int:
    """Estimate the time, memory and traffic of RUN_FILE in each mode that supports it.

    Benchmarks this machine, or plans for others from --gpu, --tflops or --tokens-per-second
    without reading the model or the data. Assumes that all nodes are always online. Reports whether one machine
    would be faster. If the peers share the run's work, also forecasts 1, 2, 4, ... machines, and
    where more stop helping.
    """
    from murmura.node.machine.host.config import load
    from murmura.node.stored.history.contributions import unit_of
    from murmura.node.stored.run_file.reading import read_run_file

    if tflops and tokens_per_second:
        raise click.UsageError("pass only one of --tflops and --tokens-per-second")
    speeds = {"--tflops": tflops, "--tokens-per-second": tokens_per_second, "--gpu": gpu}
    if flag := next(filter(speeds.get, speeds), None):
        _refuse_benchmark_options(flag)
    wanted = {"threads": threads, "device": device, "data": data}
    config = load({key: value for key, value in wanted.items() if value}).config
    run = read_run_file(Path(run_file))
    listed = _listed_machines(run, {"--tflops": len(tflops or ()), "--memory": len(memory or ())})
    if click.get_current_context().get_parameter_source("nodes") is ParameterSource.DEFAULT:
        nodes = expected_members(run, listed or nodes)
    unit = unit_of(run)
    sample_tokens = unit.per_sample if unit.name == "tokens" else None
    stated = StatedMachines(
        gpu=card_named(gpu or ""),
        gpu_memory=gpu_memory or 0,
        memory=memory or (),
        tflops=tflops or (),
    )
    compute, one = _stated_speed(stated.compute, tokens_per_second, sample_tokens)
    if compute is None:
        announce(f"Loading the model, and measuring this machine for about {seconds:g} s")
    planned = plans(
        run,
        config,
        nodes=nodes,
        upload_bytes_s=upload,
        seconds=seconds,
        compute=compute,
        memory=stated.sizes(_UNLIMITED_BYTES),
    )
    if as_json:
        head = {"schema_version": 1, "run": run.name, "nodes": nodes}
        best = best_plan(planned, run)
        tail = {"tokens_per_sample": sample_tokens, "recommended_mode": best.mode if best else None}
        print_json(head | asdict(planned) | tail)
        return exit_codes.OK
    alone = figure_text(planned.alone_samples_per_second, digits=3)
    click.echo(f"{one}, with the whole model: {alone} samples/s")
    for line in _lines(planned, run, nodes, upload, Hardware(compute) if compute else None):
        click.echo(shown(line))
    return exit_codes.OK


def _refuse_benchmark_options(speed_flag: str) -> None:
    source = click.get_current_context().get_parameter_source
    for name in _BENCHMARK_OPTIONS:
        if source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{speed_flag} replaces the benchmark: omit --{name}")


def _listed_machines(run: RunSpec, counts: dict[str, int]) -> int:
    """Return how many machines the flags describe one by one, or 0 if all are alike."""
    stages = info_of(run.mode).stages(run)
    for flag, count in counts.items():
        if count > 1 and count != stages:
            raise click.UsageError(
                f"{flag} takes one value, or one for each stage of a pipeline;"
                f" this run has {counted(stages, 'stage') if stages else 'no stages'}"
            )
    return stages if max(counts.values()) > 1 else 0


def _stated_speed(
    compute: FlopRate | None, tokens_per_second: int | None, sample_tokens: float | None
) -> tuple[FlopRate | SampleRate | None, str]:
    """Return the speed that replaces the benchmark, if any, and the words for one such machine."""
    if not tokens_per_second:
        return compute, compute.one if compute else "this machine alone"
    if not sample_tokens:
        raise ConfigError(
            "this run's samples are not tokens",
            "omit --tokens-per-second to benchmark this machine",
        )
    rate = SampleRate(tokens_per_second / sample_tokens)
    return rate, f"one machine at {tokens_per_second:,} tokens/s"


def _lines(
    planned: Planned, run: RunSpec, nodes: int, upload: float, hardware: Hardware | None
) -> Iterator[str]:
    """Yield the table of modes, and the advice that follows from it."""
    machines = f"{nodes} such machines, each" if nodes > 1 else "One such machine,"
    yield f"{machines} with {upload * 8 / 1e6:g} Mbit/s upload bandwidth:"
    yield f"{'':<12}{'samples/s':>12}{'throughput':>11}{'speedup':>9}{'total time':>16}{'memory':>11}{'upload/day':>13}"
    for row in planned.plans:
        memory = f"{row.memory_bytes / 2**20:,.0f} MB" if row.memory_bytes else "?"
        speedup = "?" if row.speedup is None else f"{row.speedup:.1f}x"
        yield (
            f"{row.mode:<12}{figure_text(row.samples_per_second, digits=3):>12}"
            f"{row.times_one_machine:>10.1f}x{speedup:>9}"
            f"{duration(row.job_seconds):>16} {memory:>10}{row.sent_bytes_per_day / 1e9:>10,.1f} GB"
        )
    yield "Speedup is relative to one machine's time to the same loss."
    yield "Memory is a node's peak, host and GPU together. With less free memory, it uses less."
    if planned.disk_bytes:
        yield (
            f"Disk: about {size_text(planned.disk_bytes)} per node in {run.mode} mode,"
            " besides the data, a base model and exports."
        )
    samples = (run.training.steps - run.first_step) * run.training.batch
    for row in planned.plans:
        if (times := round(row.samples_per_second * row.seconds / samples)) > 1:
            yield (
                f"In {row.mode} mode, every machine takes all steps: the run processes {times} times"
                " the samples, and ends no sooner."
            )
    for row in planned.plans:
        if row.limit and row.mode == run.mode:
            yield f"The machines compute {row.utilization:.0%} of the time, limited by {row.limit}."
        if row.least_memory:
            verdict = "fits" if row.fits else "does not fit"
            verdict += " by streaming frozen layers" * row.streams
            part = "the largest stage" if row.mode == "pipeline" else "a node"
            yield f"In {row.mode} mode, the run {verdict}: {part} needs at least {row.least_memory}."
        if row.fits is False and row.mode == run.mode:
            has_gpu = bool(row.least_memory and row.least_memory.gpu_bytes)
            sizes = "--gpu-memory SIZE " * has_gpu + "--memory SIZE"
            yield f"`murmura new PATH {sizes}` chooses settings that fit."
        if row.join_seconds is not None and row.mode == run.mode and not planned.scaling:
            yield f"A further machine joins in about {duration(row.join_seconds)}."
    yield from caveats(run)
    yield from (f"Not compared with the mode {reason}" for reason in planned.impossible)
    if nodes > 1:
        yield from _recommendation(planned, run)
    if planned.scaling:
        yield from _scaling_lines(planned, run, hardware)


def _recommendation(planned: Planned, run: RunSpec) -> Iterator[str]:
    if all(row.fits is False for row in planned.plans):
        return
    best = best_plan(planned, run)
    if best is None:
        yield "One machine alone would be faster than all of them together, if it can hold the model."
        return
    yield f"Recommended mode: {best.mode}" + (
        ", which this run uses." if best.mode == run.mode else f" (this run: {run.mode})."
    )
    if any(row.streams for row in planned.plans):
        times = (f"{row.mode} {duration(row.model_seconds)}" for row in planned.plans if row.fits)
        yield (
            f"Time to an equally good model, with a download at {DOWNLOAD_SPEEDUP:g} times the"
            f" upload's speed: {', '.join(times)}."
        )
        return
    if any(row.gain > best.gain and row.fits is not False for row in planned.plans):
        reason = "needs no change" if best.mode == run.mode else "sends less"
        yield f"It is about as fast as the fastest mode, and {reason}."
    is_split = run.traits.has(Feature.SPLIT_MODEL)
    if best.fits is None and is_split and not traits_of(best.mode).has(Feature.SPLIT_MODEL):
        yield "That needs the whole model on every machine; --memory SIZE checks whether it fits."
    if slower := [row.mode for row in planned.plans if row.gain <= 1]:
        yield f"One machine alone would be faster than {' and '.join(slower)}, if it can hold the model."


def _scaling_lines(planned: Planned, run: RunSpec, hardware: Hardware | None) -> Iterator[str]:
    yield ""
    yield "The machines of this run share its tokens, and more machines end at a higher loss."
    yield "Speedup includes that cost."
    yield (
        f"{'machines':<12}{'samples/s':>12}{'speedup':>11}{'total time':>16}{'round':>11}"
        f"{'local batch':>13}{'training':>10}{'time to join':>14}"
    )
    for row in planned.scaling:
        idle = row.nodes - row.active_nodes
        total_s = job_seconds(run, row.seconds, row.active_nodes, hardware)
        join = "-" if row.join_seconds is None else duration(row.join_seconds)
        yield (
            f"{row.nodes:<12}{figure_text(row.samples_per_second, digits=3):>12}{row.speedup:>10.1f}x"
            f"{duration(total_s):>16}{row.round_seconds:>9.1f} s{row.local_batch:>13}"
            f"{row.utilization:>10.0%}{join:>14}"
        ) + (f"  ({idle} unused)" if idle else "")
    if (host_s := planned.scaling[0].host_seconds) >= 0.1:
        yield f"Host work blocks training for about {host_s:.1f} s of each round."
    yield "The time to join starts with a loaded model, and assumes an unlimited download bandwidth."
    if any(row.join_seconds is None for row in planned.scaling):
        yield "A dash means that such rounds pass faster than a joining machine replays them."
    if planned.useful_nodes == planned.scaling[-1].nodes:
        yield "More machines may still help: try a larger --nodes."
    elif planned.useful_nodes == 1:
        yield "This run is too short to share over such links: one machine is about as fast."
    elif (last := planned.scaling[-1]).active_nodes == planned.useful_nodes:
        yield f"More than {last.active_nodes} machines stop helping: the group is full, so they wait for a seat."
    else:
        yield f"More than {planned.useful_nodes} machines stop helping; a longer run can use more."
    if better := planned.better_method_scaling:
        yield (
            f'With method = "{planned.better_method}" in [collective] instead, {better.nodes} machines'
            f" would reach {better.speedup:.1f}x, in rounds of {better.round_seconds:.1f} s."
        )
