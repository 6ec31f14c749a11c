"""The commands of the README and the tutorials, run against an installed wheel."""
