"""A base model with several LoRA experts: keys, the router, merging and the exported library."""
