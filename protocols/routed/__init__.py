"""The `routed` mode: members publish LoRA experts that they have trained apart."""
