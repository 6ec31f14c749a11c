"""The features of a collective run that exclude each other. The manual's matrix comes from here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from murmura.protocols.run.data import DataSettings
from murmura.protocols.schema import SchemaError

FEATURES: Final = {
    "recipe": "a recipe",
    "verified": "verification",
    "one_byte": "the method one_byte",
    "method": "lion or a plug-in method",
    "fragments": "fragments",
    "overlap": "overlap",
    "codec": "a compressing codec",
    "mean": "an aggregate other than clip",
    "lean": "16-bit experts",
    "own": "members' own data",
    "script": "a script",
    "unordered": "images or an older data kind",
}
_WHOLE_MODEL: Final = "rounds of one_byte have a fixed length and need the whole, current model"
_ONE_BASE: Final = "members recompute all steps of a round from one outer state"
_EXACT: Final = "members compare uncompressed outer gradients"
EXCLUSIONS: Final = {
    ("fragments", "recipe"): "a recipe plans one round at a time, for the whole model",
    ("overlap", "recipe"): "a recipe chooses the overlap itself",
    ("recipe", "own"): "members cannot share the work on their own data",
    ("recipe", "unordered"): "a recipe needs the data kind that `murmura new` writes",
    ("recipe", "one_byte"): _WHOLE_MODEL,
    ("fragments", "one_byte"): _WHOLE_MODEL,
    ("overlap", "one_byte"): _WHOLE_MODEL,
    ("one_byte", "script"): "the method replaces the backward pass, which a script runs itself",
    ("verified", "own"): "other members cannot recompute an update without the data",
    ("verified", "script"): "other members cannot recompute what a script does",
    ("recipe", "verified"): "verified peers take a fixed number of steps on batches of their own",
    ("fragments", "verified"): _ONE_BASE,
    ("overlap", "verified"): _ONE_BASE,
    ("one_byte", "verified"): _EXACT,
    ("method", "verified"): _EXACT,
    ("codec", "verified"): _EXACT,
    ("mean", "verified"): 'only `aggregate = "clip"` bounds a false update until it is detected',
    ("lean", "verified"): "members cannot recompute the rounding of another machine",
    ("lean", "one_byte"): "rounding would erase the perturbations",
    ("lean", "method"): "only diloco keeps its state in files, and needs no local gradient",
    ("lean", "fragments"): "a fragment's outer state would be gathered in memory",
    ("lean", "own"): "FedProx and personal models need the experts in float32",
    ("lean", "script"): "a script has its own optimizer",
}
"""The reason for each pair. An error names the key of the first feature."""


def data_features(data: DataSettings) -> dict[str, str]:
    """Return the features that follow from a run's data, each with its key."""
    features = {
        "own": data.is_private,
        "script": data.is_scripted,
        "unordered": not (data.is_ordered or data.is_scripted),
    }
    return {feature: "data.kind" for feature, is_present in features.items() if is_present}


def refuse_excluded(present: Mapping[str, str]) -> None:
    """Raise SchemaError for the first excluded pair, given each present feature's run-file key."""
    for (feature, other), reason in EXCLUSIONS.items():
        if feature in present and other in present:
            problem = f"{FEATURES[feature]} cannot be combined with {FEATURES[other]}: {reason}"
            raise SchemaError(present[feature], problem)
