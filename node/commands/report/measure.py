"""Takes a report's measurements, without a run file or the network. Imports torch."""

from __future__ import annotations

import platform
import tempfile
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Final

import torch

from murmura.node.commands.report import baseline
from murmura.node.commands.report.figures import MachineReport, MemoryUse
from murmura.node.commands.report.random_run import fitting_run, random_task
from murmura.node.commands.report.streaming import measure_streaming
from murmura.node.errors import ConfigError, NodeError, file_error
from murmura.node.machine.host.build import build_id
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.limits import processor
from murmura.node.stored.forecast.memory import (
    Memory,
    forecasts,
    memory_free_bytes,
    peak,
    program_bytes,
)
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.wire.replies import SOFTWARE_VERSION
from murmura.swarm.collective.round_cost import round_seconds
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import bare
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.extra import quietly
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.runtime.hosting import device as devices
from murmura.swarm.runtime.hosting.errors import DeviceError, NonFiniteError
from murmura.swarm.runtime.hosting.memory import is_out_of_memory
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.runtime.measuring import rate
from murmura.swarm.runtime.system.readings import peak_resident_bytes
from murmura.swarm.training.learner.workers.opening import open_learner

_COMPARED_LENGTHS: Final = (128, 80)
"""Short enough for a CPU with the largest model, and unequal, so that packing is tested."""


def measure(config: NodeConfig, seconds: float, say: Callable[[str], None]) -> MachineReport:
    """Measure the first device of the settings. Raises NodeError.

    Args:
      seconds: for the two training loops together. Streaming on a GPU adds a quarter.
      say: is told of each phase as it starts.
    """
    try:
        device = devices.find_device(config.device)
        gpu_bytes = 0 if device == "cpu" else devices.free_bytes(device)
        machine = Memory(memory_free_bytes(config), gpu_bytes)
        with offline(), quietly(), tempfile.TemporaryDirectory(prefix="murmura-") as folder:
            return _measure(fitting_run(Path(folder), machine), device, machine, seconds, say)
    except DeviceError as error:
        raise ConfigError(str(error), "`murmura doctor` tests each GPU") from error
    except DataError as error:
        raise ConfigError(f"cannot build the report's model: {error}") from error
    except OSError as error:
        raise file_error(error, "cannot write the report's temporary model") from error
    except (RuntimeError, NonFiniteError) as error:
        if isinstance(error, RuntimeError) and not is_out_of_memory(error):
            raise
        reason = str(error).partition("\n")[0]
        raise NodeError(
            f"the benchmark failed on this device: {reason}",
            "stop other programs that use it; if that does not help, report this message",
        ) from error


def _measure(
    run: RunSpec, device: str, machine: Memory, seconds: float, say: Callable[[str], None]
) -> MachineReport:
    model = run.model.require(HuggingFaceSpec)
    (part,) = forecasts(run)
    say(f"training {model.parameters / 1e6:,.1f}M parameters on {devices.describe_device(device)}")
    task = random_task(run, [model.context] * 4 * run.training.batch)
    batches = task.batches(0, salt=b"")
    spare_bytes = max(0, machine.host_bytes - program_bytes(run) - part.memory_bytes) // 2
    learner = open_learner(
        run,
        task,
        batches,
        device,
        seed=run.seed,
        spare_bytes=spare_bytes,
        speedups=Speedups(fused=True, float16=True),
    )
    ours = rate(learner.train_batch, seconds / 2)

    say("timing a round")
    phases = round_seconds(run, learner)
    forecast = peak(run, part, machine)
    host = MemoryUse(peak_bytes=peak_resident_bytes(), forecast_bytes=forecast.host_bytes)
    gpu = MemoryUse(peak_bytes=devices.peak_bytes(device), forecast_bytes=forecast.gpu_bytes)

    say("comparing with transformers on the CPU")
    network = bare(open_config(Path(model.folder)))
    lengths = [min(length, model.context - index) for index, length in enumerate(_COMPARED_LENGTHS)]
    compared = random_task(run, lengths).batch_at(range(len(lengths)))
    agreement = baseline.agreement(learner, network, compared)
    float16 = learner.passes.acceleration.float16
    in_float16 = float16 is not None and not float16.problem
    del learner, float16
    devices.release_cache(device)

    say("training with a plain transformers loop")
    plain = baseline.steps_per_second(
        run, network, batches(0), torch.device(device), seconds / 2, in_float16=in_float16
    )
    streaming = None
    if device != "cpu":
        del network
        devices.release_cache(device)
        say("streaming frozen layers")
        streaming = measure_streaming(run, torch.device(device), seconds / 4)
    step_tokens = run.training.batch * model.context
    return MachineReport(
        versions=_versions(),
        **processor(),
        threads=torch.get_num_threads(),
        gpus=len(devices.gpus()),
        device=devices.describe_device(device),
        precision="float16 autocast" if in_float16 else _precision_name(torch.device(device)),
        parameters=model.parameters,
        batch=run.training.batch,
        context=model.context,
        tokens_per_second=ours * step_tokens,
        transformers_tokens_per_second=plain * step_tokens,
        agreement=agreement,
        host_memory=host,
        gpu_memory=gpu if machine.gpu_bytes else None,
        streaming=streaming,
        round_seconds=phases,
    )


def _precision_name(device: torch.device) -> str:
    with devices.precision(device):
        if not torch.is_autocast_enabled(device.type):
            return "float32"
        return f"{str(torch.get_autocast_dtype(device.type)).removeprefix('torch.')} autocast"


def _versions() -> dict[str, str]:
    """Leaves out the kernel's release, which may name the machine that built it."""
    found = {
        "murmura": SOFTWARE_VERSION,
        "build": build_id(),
        "python": f"{platform.python_version()} on {platform.system()} {platform.machine()}",
        "torch": str(torch.__version__),
        "cuda": torch.version.cuda,
        "rocm": torch.version.hip,
        "transformers": version("transformers"),
    }
    return {name: text for name, text in found.items() if text}
