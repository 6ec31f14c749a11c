"""Model configurations with unusual keys."""

from __future__ import annotations

KERNEL = "untrusted/kernel"
ALIASED = {"attribute_map": {"note": "_attn_implementation_internal"}, "note": KERNEL}
