"""A series of runs with one owner and the same members. README.md describes the protocol."""
