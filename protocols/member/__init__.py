"""One member's part in a run: its lifecycle, presence, role and credit."""
