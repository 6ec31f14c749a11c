"""What the members of a run know about its model as a whole: its losses, and its final state."""
