"""Whether a run learns: losses, scores, and what sharing its work costs."""
