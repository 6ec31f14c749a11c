"""An exported moe model with all its experts in one process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from murmura.moe.trunk.model import build_local
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import ByteTransformerSpec
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.results.export.single_file import ExportError, check_parameters


def build_exported(about: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> nn.Module:
    """Build the model that an exported file describes, with its parameters. Raises ExportError.

    Args:
      about, tensors: as `swarm.results.export.single_file.read_export` returns them.
    """
    try:
        model = decode(ByteTransformerSpec, about["model"], "model")
        spec = decode(MoeSpec, about["moe"], "moe")
    except (KeyError, SchemaError) as error:
        raise ExportError(f"this is not a model from a moe run: {error}") from error
    module = build_local(model, spec, seed=0)
    check_parameters(module, tensors)
    module.load_state_dict(dict(tensors), strict=True)
    return module
