"""Plain scripts that do the work of a command. They import nothing of Murmura.

Arguments: the script's name, the model, a JSONL file of questions and answers, and the adapters.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

BATCH: Final = 4
ASKED_ROWS: Final = 12
ANSWER_TOKENS: Final = 32
PLAN_S: Final = 20.0


class Floors:
    def __init__(self, model: str, rows: str, adapters: str) -> None:
        self._model = model
        self._rows = rows
        self._adapters = adapters

    def start(self) -> None:
        """Only start Python."""

    def tokenize(self) -> list[list[int]]:
        import torch  # noqa: F401 - any script that trains has it

        tokenizer = self._tokenizer()
        return [tokenizer.apply_chat_template(each).input_ids for each in self._conversations()]

    def step(self, seconds: float = 0.0) -> None:
        """Take LoRA steps until this time has passed."""
        import peft
        import torch

        rows = [torch.tensor([row]) for row in self.tokenize()[:BATCH]]
        config = peft.LoraConfig(r=16, target_modules="all-linear")
        network = peft.get_peft_model(self._base(), config)
        optimizer = torch.optim.AdamW(network.parameters(), fused=True)
        end_s = time.monotonic() + seconds
        while True:
            for row in rows:
                network(row, labels=row).loss.backward()
            optimizer.step()
            if time.monotonic() >= end_s:
                return

    def plan(self) -> None:
        self.step(PLAN_S)

    def copy(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            shutil.copytree(self._adapters, folder, dirs_exist_ok=True)

    def merge(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            self._tuned().save_pretrained(folder)
            self._tokenizer().save_pretrained(folder)

    def first_word(self) -> None:
        self._answer(self._tuned(), self._tokenizer(), rows=1, tokens=1)

    def evaluate(self) -> None:
        """Answer some rows, and compute their loss."""
        import torch

        network, tokenizer = self._tuned(), self._tokenizer()
        self._answer(network, tokenizer, rows=ASKED_ROWS, tokens=ANSWER_TOKENS)
        for conversation in self._conversations()[:ASKED_ROWS]:
            row = torch.tensor([tokenizer.apply_chat_template(conversation).input_ids])
            with torch.no_grad():
                network(row, labels=row)

    def request(self) -> None:
        """Print the seconds of one answer from a loaded model."""
        network, tokenizer = self._tuned(), self._tokenizer()
        began_s = time.monotonic()
        self._answer(network, tokenizer, rows=1, tokens=ANSWER_TOKENS)
        print(time.monotonic() - began_s)

    def _answer(self, network: Any, tokenizer: Any, *, rows: int, tokens: int) -> None:
        questions = [each[:1] for each in self._conversations()[:rows]]
        inputs = tokenizer.apply_chat_template(
            questions, add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        network.generate(**inputs, max_new_tokens=tokens, do_sample=False)

    def _conversations(self) -> list[list[dict[str, str]]]:
        rows = map(json.loads, Path(self._rows).read_bytes().splitlines())
        roles = {"user": "question", "assistant": "answer"}
        return [[{"role": r, "content": row[key]} for r, key in roles.items()] for row in rows]

    def _tokenizer(self) -> Any:
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(self._model, padding_side="left")

    def _base(self) -> Any:
        import torch
        from transformers import AutoModelForCausalLM

        has_bfloat16 = torch.cpu.get_capabilities().get("avx512_bf16")
        dtype = torch.bfloat16 if has_bfloat16 else torch.float32
        return AutoModelForCausalLM.from_pretrained(self._model, dtype=dtype)

    def _tuned(self) -> Any:
        import peft

        return peft.PeftModel.from_pretrained(self._base(), self._adapters).merge_and_unload()


if __name__ == "__main__":
    getattr(Floors(*sys.argv[2:]), sys.argv[1])()
