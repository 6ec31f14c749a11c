"""Access to the Hugging Face Hub, within its rate limit and the operator's traffic limits."""
