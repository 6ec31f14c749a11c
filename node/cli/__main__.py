"""Keeps `python -m node.cli` of earlier releases working; use `python -m murmura`."""

from murmura.node.cli import main

main()
