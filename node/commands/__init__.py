"""Layer 4: what a user starts. The command line, and the Python API."""
