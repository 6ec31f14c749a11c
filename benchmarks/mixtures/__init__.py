"""Mixtures of experts: 16-bit experts in `collective` mode, and the rows of `moe` mode."""
