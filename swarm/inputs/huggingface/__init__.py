"""`transformers` causal language models, from `save_pretrained` directories (extra `huggingface`)."""
