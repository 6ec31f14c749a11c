"""Modes without a daemon, for quick tests that reach into them. `tests/scenarios` has whole nodes."""
