"""Keeps `python -m node.cli` of earlier releases working; use `python -m murmura`."""

from murmura.node.commands.cli import main

main()
