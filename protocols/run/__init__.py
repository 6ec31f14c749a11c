"""A run: everything peers must agree on to train one model. Its hash is the RunID.

A run has a mode, and a settings table of the same name. Each table is defined beside the core that reads
it, and registered in `protocols.run.tables`. Local settings (threads, rates, paths) are in
`node.machine.host.config`. TOML parsing, with line numbers and hints, is in `node.stored.run_file.reading`.
"""

from murmura.protocols.run.data import (
    ChatsSpec,
    DataSpec,
    DigitsSpec,
    DocumentsSpec,
    ExamplesSpec,
    ImagesSpec,
    OwnDataSpec,
    ScriptDataSpec,
    ShardsSpec,
    TextSpec,
    TurnsSpec,
)
from murmura.protocols.run.model import (
    ByteTransformerSpec,
    ConvnetSpec,
    HuggingFaceSpec,
    InstalledModelSpec,
    LinkSpec,
    MlpSpec,
    ModelSpec,
    ScriptExpertsSpec,
    ScriptModelSpec,
)
from murmura.protocols.run.optimizer import AdamWSpec, OptimizerSpec, SgdSpec
from murmura.protocols.run.security import SecuritySpec
from murmura.protocols.run.spec import (
    RUN_BYTES_MAX,
    RunSpec,
    UnknownRunError,
    run_from_canonical_bytes_untrusted,
    run_from_plain,
)
from murmura.protocols.run.start import StartSpec, start_digest
from murmura.protocols.run.training import DeadlineSpec, TrainingSpec

__all__ = [
    "RUN_BYTES_MAX",
    "AdamWSpec",
    "ByteTransformerSpec",
    "ChatsSpec",
    "ConvnetSpec",
    "DataSpec",
    "DeadlineSpec",
    "DigitsSpec",
    "DocumentsSpec",
    "ExamplesSpec",
    "HuggingFaceSpec",
    "ImagesSpec",
    "InstalledModelSpec",
    "LinkSpec",
    "MlpSpec",
    "ModelSpec",
    "OptimizerSpec",
    "OwnDataSpec",
    "RunSpec",
    "ScriptDataSpec",
    "ScriptExpertsSpec",
    "ScriptModelSpec",
    "SecuritySpec",
    "SgdSpec",
    "ShardsSpec",
    "StartSpec",
    "TextSpec",
    "TrainingSpec",
    "TurnsSpec",
    "UnknownRunError",
    "run_from_canonical_bytes_untrusted",
    "run_from_plain",
    "start_digest",
]
