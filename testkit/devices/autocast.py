"""CUDA's autocast rules for the simulated GPU. The lists of operators come from torch's own header."""

import re
from functools import partial
from pathlib import Path

import torch

_KEY = "AutocastPrivateUse1"
_KEYS = torch._C.DispatchKeySet(getattr(torch._C.DispatchKey, _KEY))
_HEADER = Path(torch.__file__).parent / "include/ATen/autocast_mode.h"


def register(fallback, kernels):
    fallback.fallback(torch.library.fallthrough_kernel, _KEY)
    header = _HEADER.read_text()
    for macro, choose in {
        "LOWER_PRECISION_FP": lambda args: torch.get_autocast_dtype("card"),
        "FP32": lambda args: torch.float32,
        "FP32_SET_OPT_DTYPE": lambda args: torch.float32,
        "PROMOTE": _widest,
    }.items():
        listed = header.split(f"#define AT_FORALL_{macro}(_)")[1].partition("\n\n")[0]
        for name, overload in re.findall(r"_\((\w+)(?:, (\w+))?\)", listed):
            op = getattr(getattr(torch.ops.aten, name), overload or "default")
            kernels.impl(op, partial(_call, op, choose), _KEY)


def _call(op, choose, *args, **kwargs):
    cast = partial(_cast, choose(args))
    with torch._C._ExcludeDispatchKeyGuard(_KEYS):
        return op(*map(cast, args), **{key: cast(value) for key, value in kwargs.items()})


def _widest(args):
    is_wide = any(_is_eligible(value) and value.dtype == torch.float32 for value in args)
    return torch.float32 if is_wide else torch.get_autocast_dtype("card")


def _cast(dtype, value):
    if isinstance(value, list):
        return [_cast(dtype, each) for each in value]
    return value.to(dtype) if _is_eligible(value) else value


def _is_eligible(value):
    return (
        isinstance(value, torch.Tensor)
        and value.device.type == "card"
        and value.dtype in (torch.float32, torch.float16, torch.bfloat16)
    )
