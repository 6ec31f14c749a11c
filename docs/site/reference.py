"""Write the generated pages of docs/reference: `make reference`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from docs.site import api_reference, cli_reference, run_file_reference

DIRECTORY = Path(__file__).parents[1] / "reference"
PAGES: dict[str, Callable[[], Iterator[str]]] = {
    "cli.md": cli_reference.page,
    "run-file.md": run_file_reference.page,
    "python.md": api_reference.page,
}


def text_of(name: str) -> str:
    return "\n\n".join(filter(None, PAGES[name]())) + "\n"


if __name__ == "__main__":
    for page in PAGES:
        (DIRECTORY / page).write_text(text_of(page), "utf-8")
