"""Whether a tuned model answers what it was taught."""
