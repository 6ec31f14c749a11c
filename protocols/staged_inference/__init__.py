"""Generation through pipeline stages: messages, routing and cache quotas."""
