"""How one member learns: its objectives, its local steps and their evaluation."""
