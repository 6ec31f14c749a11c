"""Loads and runs untrusted tokenizers, for both data and models."""
