"""The data kinds. Their modules load numpy, but not torch."""
