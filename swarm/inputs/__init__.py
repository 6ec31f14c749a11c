"""What a run starts from: its data, tokenizer and model, and the files that hold them."""
