"""How much accepted work each member of a run has contributed."""
