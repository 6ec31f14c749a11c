"""Real daemons train experts one after another, against pooled training and averaging."""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path

import torch

from benchmarks.bounds import outside
from benchmarks.experts import conversations, documents
from benchmarks.experts.texts import read_texts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--part", choices=("documents", "conversations"), default="documents")
    add(
        "--data", type=Path, nargs="+", default=(), help="up to four texts of 10,000 tokens or more"
    )
    add("--seed", type=int, default=1, help="samples the texts' blocks, or the FAQs' facts")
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
            missed = outside(figures, documents.AT_LEAST, documents.AT_MOST)
        else:
            figures = conversations.measure(Path(folder), options.seed)
            missed = outside(figures, conversations.AT_LEAST, {})
    figures |= {"missed": missed, "seconds": round(time.monotonic() - started_s)}
    print(json.dumps(figures, indent=None if options.json else 2))
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main())
