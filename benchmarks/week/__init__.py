"""A volunteers' week: seeded pairs of events that happen to real daemons, in virtual time."""
