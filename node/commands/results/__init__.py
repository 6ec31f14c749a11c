"""A run's result or an export, as `murmura export`, `eval`, `chat` and `serve` open it."""
