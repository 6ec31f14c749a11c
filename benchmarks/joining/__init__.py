"""What further machines do to a run: whole nodes on home links, in virtual time."""
