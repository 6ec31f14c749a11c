"""The shell of `protocols.pipeline.audits`: records, serves and recomputes the work of stages."""
