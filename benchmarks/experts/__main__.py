"""Real daemons train experts one after another, against pooled training and averaging."""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Final

import torch

from benchmarks.bounds import judge_all, print_report
from benchmarks.experts import conversations, documents
from benchmarks.experts.texts import read_texts

_SEED: Final = 1
_RECORDED_SEED: Final = 2


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--part", choices=("documents", "conversations"), default="documents")
    add(
        "--data", type=Path, nargs="+", default=(), help="up to four texts of 10,000 tokens or more"
    )
    add("--seed", type=int, default=_SEED, help="samples the texts' blocks, or the FAQs' facts")
    add("--json", action="store_true", help="print one line of JSON")
    options = parser.parse_args()
    started_s = time.monotonic()
    try:
        texts = read_texts(options.data)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    with tempfile.TemporaryDirectory() as folder:
        if options.part == "documents":
            figures = documents.measure(Path(folder), texts, options.seed)
            is_recorded = not options.data and options.seed in (_SEED, _RECORDED_SEED)
            records = documents.RECORDS if is_recorded else {}
            verdict = judge_all(figures, documents.AT_LEAST, documents.AT_MOST, records)
        else:
            figures = conversations.measure(Path(folder), options.seed)
            verdict = judge_all(figures, conversations.AT_LEAST, {})
    figures |= {"missed": verdict.missed_goals, "seconds": round(time.monotonic() - started_s)}
    return print_report(figures, verdict, indent=None if options.json else 2)


if __name__ == "__main__":
    raise SystemExit(main())
