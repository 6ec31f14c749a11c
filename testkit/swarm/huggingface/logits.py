"""The logits of a model directory."""

import torch

PROMPT = list(range(10, 50))


def logits_of(model):
    session = model.language_model().open_session()
    return torch.stack([session.feed(PROMPT), session.feed([7])]).float().cpu()
