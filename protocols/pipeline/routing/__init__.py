"""The trainer, which takes each microbatch through one replica of every stage."""
