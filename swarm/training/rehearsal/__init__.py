"""Rehearsal: on generic conversations, a tuned model is held to its base model's predictions.

The text is fixed, and the targets are the base model's probabilities on it. Nothing is generated,
so every member derives the same tokens from the run, and the same targets up to rounding.

  rows        the conversations, and which samples are followed by one
  variation   taught questions borrow their words
  divergence  the loss
  whole       a whole model computes the targets once
  staged      the stages of a pipeline compute them with each microbatch
"""
