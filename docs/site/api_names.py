"""The names of `import murmura`, each with the members that the Python reference offers.

Whatever is listed here must keep working in later releases. A class without `__init__` is obtained
from a function, or takes the keys of a run-file table.
"""

from __future__ import annotations

from typing import Final

OFFERED: Final[dict[str, tuple[str, ...]]] = {
    "attach": (),
    "Attachment": (
        "is_here",
        "invite",
        "finished",
        "step",
        "steps",
        "peers",
        "shuffle",
        "sync_scheduler",
        "status",
        "told_loss",
        "told_reward",
        "leave",
        "has_company",
    ),
    "BlockCodec": ("specs", "encode", "decode", "at", "of_means", "rounded"),
    "DiLoCo": (),
    "experts_run": (),
    "Gossip": (),
    "Invite": ("addresses", "run_key", "relay", "to_text"),
    "join": (),
    "load_model": (),
    "NodeError": ("__init__",),
    "Optimizer": ("__init__", "step"),
    "OuterMethod": (
        "__init__",
        "codec",
        "vectors",
        "private",
        "codec_of",
        "combine",
        "adjust_gradient",
        "propose",
        "settle",
        "step",
        "plain_rate",
        "descend",
    ),
    "read_invite": (),
    "read_run_file": (),
    "register_method": (),
    "RemoteMixtureOfExperts": ("__init__",),
    "RunSpec": ("table", "first_step", "settings", "run_id"),
    "script_run": (),
    "Server": ("__init__", "wait", "steps"),
    "status_of": (),
    "Swarm": ("open", "leave", "folder", "run", "invite", "seed", "status"),
    "TrainerCallback": ("__init__",),
}
