"""What commands know of a run without torch: its defaults, forecasts and recorded result."""
