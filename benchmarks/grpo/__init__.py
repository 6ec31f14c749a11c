"""How much sooner four members reach the reward of one machine with GRPO."""
