"""A volunteers' week: seeded stops, kills, returns, partitions and amendments, in virtual time."""
