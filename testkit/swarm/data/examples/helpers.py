"""Write small datasets and read them back."""

import json
from pathlib import Path

from murmura.protocols.run.data import ExamplesSpec
from murmura.swarm.inputs.data.examples.example import Passage, Record
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport

QA = {"question": "Q", "answer": "A"}
CARD = """---
configs:
- config_name: en
  data_files:
  - {split: train_sft, path: en/a-*}
  - {split: test_sft, path: [./en/b.jsonl]}
- config_name: no
  data_dir: no
---
# Ferries
"""


def jsonl(*rows: object) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


def write(path: Path, content: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def read(place: Path | str, **options) -> tuple[list[Record], str]:
    report = DatasetReport()
    spec = ExamplesSpec(kind="examples", sha256="0" * 64, **options)
    return list(read_records(str(place), spec, report)), "\n".join(report.lines())


def sketches(place: Path | str, **options) -> list[str]:
    """Show each message as its role's initial and content, or in brackets if it is learned."""
    return [
        record.example.text
        if isinstance(record.example, Passage)
        else " ".join(
            f"[{m.content}]"
            if m.role == "assistant" and not m.masked
            else f"{m.role[0]}:{m.content}"
            for m in record.example.messages
        )
        for record in read(place, **options)[0]
    ]
