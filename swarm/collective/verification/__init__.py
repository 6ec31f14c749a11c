"""Runtime of verified rounds: checks members' signed submissions by recomputing them."""
