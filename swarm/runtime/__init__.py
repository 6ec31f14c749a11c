"""What every mode runs on: calls, tensors, averaging, hosted modules and stored state."""
