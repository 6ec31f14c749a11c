"""A pipeline of three machines on home links."""
