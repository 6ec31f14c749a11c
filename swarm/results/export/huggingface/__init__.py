"""Exports to a directory that `from_pretrained` reads."""
