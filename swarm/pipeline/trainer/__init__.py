"""The trainer, which holds no weights: it reads microbatches and passes them through the stages."""
