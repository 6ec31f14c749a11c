"""Pretraining on a sharded corpus: start-up, downloads, the data order and the recipe."""

from testkit.fakes import local_hub as local_hub  # scripts import it from here
