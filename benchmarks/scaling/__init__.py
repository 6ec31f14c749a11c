"""How much sooner several machines reach a validation loss than one."""
