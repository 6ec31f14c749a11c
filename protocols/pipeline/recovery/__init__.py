"""How a run continues after it has lost its majority, or has forked."""
