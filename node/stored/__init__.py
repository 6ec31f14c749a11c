"""Layer 2: what needs no running node. Stored runs, their forecasts, and the view of a status."""
