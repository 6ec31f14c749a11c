"""Agreement on the log of records: a peer's roles, elections and catching up."""
