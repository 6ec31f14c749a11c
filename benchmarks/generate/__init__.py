"""Generation through pipeline stages, compared with `transformers.generate`."""
