"""Generation through pipeline stages, beside `transformers.generate`."""
