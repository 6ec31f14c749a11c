"""The estimate of a pipeline on machines of a stated speed. Does not import torch."""

from __future__ import annotations

from dataclasses import replace

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.performance import Capacity
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.planning.arranging import Arranger, joiner_ready_s, recuts_itself
from murmura.swarm.pipeline.planning.machines import Machine, further_machine
from murmura.swarm.pipeline.planning.timing import load, load_of, stage_costs, step_time
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.planning.estimates import Estimate, MemberSpeed


def estimate(run: RunSpec, nodes: int, speed: MemberSpeed) -> Estimate:
    """Estimate a pipeline on this many members, arranged as running ones would be."""
    table = run.settings(PipelineSpec)
    if not 0 < table.hosts_wanted * table.stages <= nodes:
        step = step_time(run, nodes, speed.part_rates, speed.upload_bytes_s)
        return Estimate.of_steps(run, nodes, speed, load(run, nodes), step)
    hosts = _hosts(run, speed)
    spares = [further_machine(hosts, number) for number in range(nodes - len(hosts))]
    arranger = Arranger(run, [*hosts, *spares], run.training.steps - run.first_step)
    best = arranger.best(may_recut=bool(spares) and recuts_itself(run))
    step_load = load_of(arranger.run_with(best.layout), [len(peers) for peers in best.layout.hosts])
    found = Estimate.of_steps(run, best.trainers, speed, step_load, arranger.step(best.layout))
    return replace(
        found,
        seconds=found.seconds + best.pause_s,
        active_nodes=best.trainers,
        join_seconds=joiner_ready_s(run, speed.upload_bytes_s),
    )


def _hosts(run: RunSpec, speed: MemberSpeed) -> list[Machine]:
    """Return the machines that start the run. Each is assumed to hold any of the present stages."""
    table = run.settings(PipelineSpec)
    layers = [len(stage_cut(run, stage).layers) for stage in range(table.stages)]
    capacity = Capacity(first=layers[0], middle=max(layers), last=layers[-1], only=0)
    return [
        Machine(
            peer=PeerID(b"host %d %d" % (stage, replica)),
            stage=stage,
            speed=cost * rate / pipeline_of(run).samples,
            upload_bytes_s=speed.upload_bytes_s,
            capacity=capacity,
        )
        for stage, (cost, rate) in enumerate(zip(stage_costs(run), speed.part_rates, strict=True))
        for replica in range(table.hosts_wanted)
    ]
