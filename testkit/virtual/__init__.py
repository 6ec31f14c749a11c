"""The real peers of a collective run in one process, on simulated machines and links."""
