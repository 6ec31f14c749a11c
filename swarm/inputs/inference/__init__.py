"""Turn logits into text, whether the model is in this process or spread over a pipeline."""
