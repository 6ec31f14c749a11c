"""The comparison as a picture: time to the target loss on each link, and loss against traffic."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from benchmarks.methods.comparison import LINKS, METHODS


def plot(report: dict[str, Any], path: Path) -> None:
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    times, losses = figure.subplots(1, 2, width_ratios=(3, 2))
    width = 0.8 / len(METHODS)
    for index, method in enumerate(METHODS):
        seconds = [report["links"][link][method]["seconds_to_target"] for link in LINKS]
        places = [place - 0.4 + (index + 0.5) * width for place in range(len(LINKS))]
        bars = times.bar(places, [s or 0 for s in seconds], width, label=method, color=f"C{index}")
        times.bar_label(bars, [f"{s:.0f}" if s else "never" for s in seconds], fontsize=8)
        row = report["methods"][method]
        losses.plot(row["bytes_up"] / 1e6, row["loss"], "o", color=f"C{index}", markersize=9)
    names = [f"{upload * 8 / 1e6:g} Mbit/s" if upload else link for link, upload in LINKS.items()]
    times.set_xticks(range(len(LINKS)), names)
    times.set(title=f"Time to a validation loss of {report['target_loss']:.2f}")
    times.set(xlabel="upload bandwidth of each peer", ylabel="seconds")
    losses.set(title="At equal tokens and round length", xlim=(0, None))
    losses.set(xlabel="upload per peer, MB", ylabel="validation loss")
    figure.legend(loc="outside lower center", ncols=len(METHODS), frameon=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, metadata={"Date": None})
