"""`murmura train` tunes an NF4 checkpoint that `transformers` has written.

Murmura and the libraries then score the checkpoint and the export on the same test rows.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from transformers import AutoTokenizer

from benchmarks.finetune.data import copy_rows
from benchmarks.finetune.scoring import answer_loss
from benchmarks.loopback import LOCAL, USUAL
from benchmarks.published.scoring import our_loss
from benchmarks.real_models.models import model_folder
from murmura.node.machine.control.local import MURMURA
from murmura.swarm.inputs.model_files.folder import weight_files
from testkit.swarm.huggingface.quantized import quantize_to_nf4

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
AT_LEAST: Final = {"nf4_gain": 0.05}
AT_MOST: Final = {"nf4_loss_error": 0.005, "nf4_tuned_loss_error": 0.005}
_TRAIN_ROWS: Final = 36
_TEST_ROWS: Final = 16


def figures(folder: Path, data: Path) -> dict[str, Any]:
    copy_rows(data / "train.jsonl", folder / "data", _TRAIN_ROWS)
    test = copy_rows(data / "test.jsonl", folder / "test", _TEST_ROWS)
    source, base, tuned = model_folder(MODEL), folder / "nf4", folder / "tuned"
    quantize_to_nf4(source, base)
    AutoTokenizer.from_pretrained(source).save_pretrained(base)
    options = ("--teach", "skill", "--passes", "1", "--output", tuned, *LOCAL, *USUAL)
    subprocess.run(
        [*MURMURA, "train", folder / "data", "--model", base, *options],
        env={**os.environ, "MURMURA_STATE_DIR": str(folder / "state")},
        stdin=subprocess.DEVNULL,
        stdout=sys.stderr,
        check=True,
    )
    ours, ours_tuned = our_loss(base, test), our_loss(tuned, test)
    theirs, theirs_tuned = answer_loss(base, test), answer_loss(base, test, tuned)
    return {
        "nf4_loss_error": abs(ours / theirs - 1),
        "nf4_tuned_loss_error": abs(ours_tuned / theirs_tuned - 1),
        "nf4_gain": theirs - theirs_tuned,
        "test_loss": {"murmura": ours, "transformers": theirs},
        "tuned_test_loss": {"murmura": ours_tuned, "peft": theirs_tuned},
        "download_share": _weight_bytes(base) / _weight_bytes(source),
        "model": MODEL,
    }


def _weight_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in weight_files(folder))
