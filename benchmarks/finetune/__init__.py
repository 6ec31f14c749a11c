"""Fine-tuning on one daemon, compared with TRL: `python -m benchmarks.finetune --json`."""
