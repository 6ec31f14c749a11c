"""Pretraining on a sharded corpus: start-up, downloads, the data order and the recipe."""
