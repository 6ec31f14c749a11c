"""`python -m murmura` runs the command line, for when the `murmura` script is not on the path."""

from murmura.node.commands.cli import main

main()
