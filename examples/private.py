"""Tune a language model together, with differential privacy for each line of your text.

    python private.py TEXT               starts a run and prints an invite
    python private.py TEXT murmura1...   joins it

Needs `pip install opacus`. Opacus clips each sample's gradient and adds noise (DP-SGD), so all that
this peer sends is private whatever the others do. Clipping the peers' updates in turn limits a
Byzantine one; this adapts Allouah et al. 2023 (arXiv:2302.04787), who aggregate differently.

The number of lines is not hidden, and each start spends the budget again. The noise comes from
torch's generator, which is not cryptographically secure.
"""

import argparse
from pathlib import Path

import torch
import torch.nn.functional as F
from opacus import PrivacyEngine
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import murmura

BATCH = 64
TOKENS = 24
PASSES = 2
RATE = 0.01
DELTA = 1e-5
IGNORED = -100


def adapted(base):
    """Adapt only the last two blocks: the noise grows with the number of parameters."""
    layers = list(range(base.config.num_hidden_layers))[-2:]
    targets = ["c_attn", "c_proj", "c_fc"]
    config = LoraConfig(
        r=16, lora_alpha=32, target_modules=targets, layers_to_transform=layers, fan_in_fan_out=True
    )
    return get_peft_model(base, config)


def rows_of(tokenizer, lines):
    """Return (lines, TOKENS), padded with IGNORED."""
    tokens = [[tokenizer.eos_token_id, *tokenizer.encode(line)][:TOKENS] for line in lines]
    return torch.tensor([row + [IGNORED] * (TOKENS - len(row)) for row in tokens])


def token_loss(model, rows):
    """The divisor is fixed, so that no sample's gradient depends on another sample."""
    logits = model(rows[:, :-1].clamp(min=0)).logits.flatten(0, 1)
    return F.cross_entropy(logits, rows[:, 1:].flatten(), reduction="none").mean()


def private_steps(model, optimizer, rows, loss_of, *, epsilon, passes=PASSES):
    """Train with Poisson-sampled batches, and yield the privacy engine after each step."""
    engine = PrivacyEngine(accountant="rdp")
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows), BATCH)
    model, optimizer, loader = engine.make_private_with_epsilon(
        module=model.train(),
        optimizer=optimizer,
        data_loader=loader,
        target_epsilon=epsilon,
        target_delta=DELTA,
        epochs=passes,
        max_grad_norm=0.1,
    )
    for _ in range(passes):
        for (batch,) in loader:
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
            yield engine


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("text", type=Path)
    parser.add_argument("invite", nargs="?")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="of the GPT-2 family")
    parser.add_argument("--epsilon", type=float, default=8.0)
    parser.add_argument("--peers", type=int, default=1, help="wait until the run has this many")
    parser.add_argument("--out", default="private-adapters")
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
    options = parser.parse_args()

    lines = [line for line in options.text.read_text("utf-8").splitlines() if line.strip()]
    rows = rows_of(AutoTokenizer.from_pretrained(options.model), lines)
    model = adapted(AutoModelForCausalLM.from_pretrained(options.model))
    adam = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=RATE)
    strategy = murmura.DiLoCo(
        local_steps=4,
        outer_rate=1.0,
        outer_momentum=0.0,
        aggregate="clip",
        peers_to_start=options.peers,
    )
    swarm = murmura.attach(
        adam,
        options.invite,
        model=model,
        listen=(options.listen,),
        strategy=None if options.invite else strategy,
    )
    torch.seed()  # others must not be able to predict the samples or the noise
    *_, engine = private_steps(model, adam, rows, token_loss, epsilon=options.epsilon)
    swarm.leave()
    model.save_pretrained(options.out)
    print(f"wrote {options.out}; epsilon {engine.get_epsilon(DELTA):.2f} at delta {DELTA}")


if __name__ == "__main__":
    main()
